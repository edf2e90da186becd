name: Bug report
description: The relay, a command or a library does not do what the manual says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Report a vulnerability privately, through **Security → Report a vulnerability**. Before you paste any output,
        remove the names of hosts, roles and aggregates that you do not want to publish.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Give the steps that lead to the problem, what you expected, and what you saw instead.
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: The output of `postrider --version`. For a library, also its language, driver and ORM.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `postrider doctor --json`
      description: Run it with the relay's configuration. If you cannot run it, say why.
      render: json
    validations:
      required: true
  - type: textarea
    id: configuration
    attributes:
      label: Output of `postrider config`
      description: The command hides passwords.
      render: toml
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: >-
        The log of the relay or the consumer around the problem. For an event that did not arrive, add the output of
        `postrider find --id ID`.
      render: text
