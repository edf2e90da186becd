defaults:
  image: {repository: registry.example/postrider}
  config:
    rabbitmq: {url: "amqp://relay@rabbitmq/shop"}
  secrets:
    rabbitmqPassword: {name: broker, key: password}
databases:
  - name: orders
    config:
      postgres: {url: "postgres://postrider_relay@orders-db/orders"}
    secrets:
      postgresPassword: {name: orders-relay, key: password}
    init:
      urlSecret: {name: orders-admin, key: url}
      args: [--roles]
  - name: billing
    source: polling
    secrets:
      postgresUrl: {name: billing-owner, key: url}
