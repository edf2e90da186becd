# One entry for each database. An entry needs a name and may override anything under "defaults".
# Maps are merged, lists are replaced, and null removes an inherited secret or configuration key.
databases: []

defaults:
  image:
    # No registry has this image. Build it, push it to your registry, and set its name here.
    repository: postrider
    # Empty selects the chart's appVersion.
    tag: ""
    pullPolicy: IfNotPresent
  imagePullSecrets: []

  # One relay is active and the others stand by.
  replicas: 2
  # A relay is stopped only once its replacement is ready, so a broken version never interrupts delivery.
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}

  # "wal" or "polling", passed to the init job. Empty keeps the database's source, which is "wal" at first.
  source: ""

  # The sections and keys of postrider.toml. http.listen is "0.0.0.0:9465"; set it to "[::]:9465" for IPv6.
  config:
    limits:
      # Store up to 1 GiB of events in PostgreSQL when a busy aggregate or a full queue would stop the others.
      spill_bytes: 1073741824
    log:
      format: json

  # Keys of existing Secrets, each as {name: ..., key: ...}:
  # postgresUrl, postgresPassword, rabbitmqUrl, rabbitmqPassword and httpToken.
  secrets: {}

  # The job that runs "postrider init" before each installation and upgrade.
  init:
    enabled: true
    # An administrator's URL, which only the jobs receive. Without it they log in as the relay does.
    # urlSecret: {name: shop-admin, key: url}
    # Further arguments, such as --roles.
    args: []
    activeDeadlineSeconds: 240

  # The job that then runs "postrider consumers apply", if config.consumer is set.
  apply:
    enabled: true
    # The management API with an administrator's login. Without it the relay's user declares the queues.
    # managementUrlSecret: {name: broker-admin, key: url}
    # The password for --admin, which an inbox on another server needs. With it the job does not use init.urlSecret.
    # passwordSecret: {name: shop-admin, key: password}
    # Further arguments, such as --operator=ops.
    args: []
    activeDeadlineSeconds: 240

  resources:
    requests:
      cpu: 100m
      memory: 64Mi
    # Allow for limits.in_flight_bytes plus several times the largest row.
    limits:
      memory: 512Mi

  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    seccompProfile:
      type: RuntimeDefault

  # Added to the pods of the relays and the jobs. Use volumes for certificates.
  env: []
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  serviceAccountName: ""

# These two need the Prometheus operator. Set the labels that your Prometheus selects.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# The rules cover every relay that Prometheus scrapes, so enable them in only one release.
prometheusRule:
  enabled: false
  labels: {}
  # Where you publish docs/runbook.md.
  runbookUrl: ""
