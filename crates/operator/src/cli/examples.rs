//! The examples at the end of `--help`.

use clap::Command;

/// The examples of each top-level command, without the program's name.
const EXAMPLES: [(&str, &[&str]); 20] = [
    ("run", &["run --config postrider.toml"]),
    ("init", &["init --roles", "init --source polling --dry-run"]),
    ("doctor", &["doctor", "doctor --fix"]),
    ("preview", &["preview --limit 1 --payload"]),
    ("status", &["status --watch"]),
    ("find", &["find --aggregate order/42", "find --type placed --since 2h --json"]),
    (
        "verify",
        &[
            "verify",
            "verify --consumer billing --repair",
            "verify --consumer audit --bind 'order.#' --inbox-url postgres://ops@db2/audit",
        ],
    ),
    ("tail", &["tail --aggregate order/42"]),
    (
        "quarantine",
        &[
            "quarantine list",
            "quarantine retry --reason unrouted --remap",
            "quarantine discard --aggregate order/42 --yes",
        ],
    ),
    ("scheduled", &["scheduled list --aggregate order/42"]),
    (
        "replay",
        &[
            "replay --aggregate order/42",
            "replay --queue billing --type placed --since '2026-12-03 10:00 +02:00'",
        ],
    ),
    ("recover", &["recover --dry-run"]),
    ("identity", &["identity show", "identity new --yes"]),
    (
        "inbox",
        &[
            "inbox list --consumer billing",
            "inbox retry --consumer billing --aggregate order/42",
            "inbox prune --older-than 30d --yes",
        ],
    ),
    ("parked", &["parked list --queue billing.parked", "parked retry --queue billing.parked --all"]),
    ("consumers", &["consumers apply --admin postgres --operator ops", "consumers start analytics"]),
    ("queue", &["queue declare billing --bind 'order.#'"]),
    ("prune", &["prune --older-than 7d --dry-run"]),
    ("erase", &["erase --aggregate customer/42 --yes"]),
    ("config", &["config --example", "config --from-table public.outbox"]),
];

/// Adds the examples to a top-level command, and to each of its subcommands those that use it.
pub(super) fn add(command: Command) -> Command {
    let name = command.get_name();
    let lines = EXAMPLES.iter().find(|(other, _)| *other == name).map_or(&[][..], |(_, lines)| lines);
    let command = command.mut_subcommands(|inner| {
        let own: Vec<_> =
            lines.iter().copied().filter(|line| line.split(' ').nth(1) == Some(inner.get_name())).collect();
        with_examples(inner, &own)
    });
    with_examples(command, lines)
}

fn with_examples(command: Command, lines: &[&str]) -> Command {
    let title = match lines {
        [] => return command,
        [_] => "Example:",
        _ => "Examples:",
    };
    command.after_help(lines.iter().fold(title.to_owned(), |text, line| text + "\n  postrider " + line))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::EXAMPLES;
    use crate::cli::Cli;

    #[test]
    fn every_example_is_valid_and_shown() {
        for (name, lines) in EXAMPLES {
            let help = Cli::try_parse_from(["postrider", name, "--help"]).expect_err("help").to_string();
            for line in lines.iter().map(|line| format!("postrider {line}")) {
                assert!(help.contains(&line), "{help}");
                Cli::try_parse_from(shlex::split(&line).expect("a command line")).expect(&line);
            }
        }
    }
}
