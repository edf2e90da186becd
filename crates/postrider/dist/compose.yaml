# Postgres, RabbitMQ and the relay, to try them on one machine. This needs Compose 2.20 or later.
# From the top of the checkout:
#   docker compose --file crates/postrider/dist/compose.yaml up --build
# Then write an event from another terminal:
#   docker compose --file crates/postrider/dist/compose.yaml exec postgres psql -U postgres shop -c \
#     "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload) values ('order', '42', 'placed', '{}')"
# To see its message, open http://localhost:15672/#/queues/shop/events, log in as "admin" with the password "admin",
# and choose "Get messages". The relay's status page is at http://localhost:9465/.
#
# The service `init` has the administrator's logins, and runs any postrider command, here `quarantine list`:
#   docker compose --file crates/postrider/dist/compose.yaml run --rm --no-deps init quarantine list
# Programs on the host connect with these URLs:
#   postgres://postgres:postgres@localhost/shop
#   amqp://admin:admin@localhost/shop
# docs/getting-started.md has a tutorial for these services. While you follow it, leave `--file` and its path out of
# the commands in this comment, because that option overrides the tutorial's COMPOSE_FILE.
#
# To add Prometheus with the alert rules (http://localhost:9090/alerts) and Grafana (http://localhost:3000/d/postrider):
#   docker compose --file crates/postrider/dist/compose.yaml --profile monitoring up --build
# To remove the containers, their data and the images that were built:
#   docker compose --file crates/postrider/dist/compose.yaml --profile monitoring down --volumes --rmi local
#
# `up` does not show the logs of the servers. To read one, replace `up --build` with `logs postgres`, for example.
# If a local server already uses one of the ports, set POSTGRES_PORT, AMQP_PORT, MANAGEMENT_PORT, STATUS_PORT,
# PROMETHEUS_PORT or GRAFANA_PORT to a free one, and use that in the URLs above. Only the host's ports change, so
# a command that runs in a container still uses the usual ones.
# The passwords are examples, so all ports are published on localhost only.

name: postrider

# Each service gets an image named after it. Two services that build the same tag can fail with "already exists".
x-relay: &relay
  build:
    context: ../../..
    dockerfile: crates/postrider/dist/Dockerfile
    args:
      # Without link-time optimisation and debug information, which make the build much longer.
      PROFILE: release

x-server: &server
  restart: unless-stopped
  attach: false

services:
  postgres:
    <<: *server
    image: postgres:17
    command: ["postgres", "-c", "wal_level=logical"]
    environment:
      POSTGRES_DB: shop
      POSTGRES_PASSWORD: postgres
    volumes: ["postgres:/var/lib/postgresql/data"]
    ports: ["127.0.0.1:${POSTGRES_PORT:-5432}:5432"]
    healthcheck:
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "postgres", "--dbname", "shop"]
      interval: 2s
      retries: 30

  rabbitmq:
    <<: *server
    image: rabbitmq:4.2-management
    # RabbitMQ names its data directory after the host, so the name must be stable.
    hostname: rabbitmq
    # As root, an early `exec rabbitmq rabbitmqctl` could create the Erlang cookie first, which the broker then cannot read.
    user: rabbitmq
    volumes:
      - "./compose/rabbitmq.conf:/etc/rabbitmq/conf.d/20-postrider.conf:ro"
      - "./compose/definitions.json:/etc/rabbitmq/definitions.json:ro"
      - "rabbitmq:/var/lib/rabbitmq"
    ports: ["127.0.0.1:${AMQP_PORT:-5672}:5672", "127.0.0.1:${MANAGEMENT_PORT:-15672}:15672"]
    healthcheck:
      # The broker opens its port after it has loaded the definitions. Its own tools would start an Erlang VM each time.
      test: ["CMD", "bash", "-c", ": </dev/tcp/127.0.0.1/5672"]
      interval: 2s
      retries: 90

  # Creates the schema, tables, publication and slot if they are missing.
  init:
    <<: *relay
    command: ["init"]
    environment:
      POSTRIDER_POSTGRES_URL: postgres://postgres:postgres@postgres/shop?sslmode=disable
      POSTRIDER_RABBITMQ_URL: amqp://admin:admin@rabbitmq/shop
      # Commands such as `status` and `tail` ask the relay at this address.
      POSTRIDER_HTTP_LISTEN: postrider:9465
    depends_on:
      postgres: { condition: service_healthy }

  roles:
    image: postgres:17
    command:
      - "psql"
      - "postgres://postgres:postgres@postgres/shop"
      - "--quiet"
      - "--set=ON_ERROR_STOP=1"
      - "--file=/sql/roles.sql"
      - "--command=alter role postrider_relay password 'relay'"
    volumes: ["../../../sql:/sql:ro"]
    depends_on:
      init: { condition: service_completed_successfully }

  postrider:
    <<: *relay
    restart: unless-stopped
    # More than limits.drain_timeout_ms.
    stop_grace_period: 30s
    environment:
      POSTRIDER_POSTGRES_URL: postgres://postrider_relay:relay@postgres/shop?sslmode=disable
      POSTRIDER_RABBITMQ_URL: amqp://relay:relay@rabbitmq/shop
      POSTRIDER_LIMITS_SPILL_BYTES: "1073741824"
    ports: ["127.0.0.1:${STATUS_PORT:-9465}:9465"]
    depends_on:
      roles: { condition: service_completed_successfully }
      rabbitmq: { condition: service_healthy }

  prometheus:
    <<: *server
    profiles: ["monitoring"]
    image: prom/prometheus:v3.5.0
    volumes: ["./prometheus:/etc/prometheus:ro"]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]

  grafana:
    <<: *server
    profiles: ["monitoring"]
    image: grafana/grafana:12.3.1
    environment:
      # Viewing needs no login. To edit, log in as "admin" with the password "admin".
      GF_AUTH_ANONYMOUS_ENABLED: "true"
    volumes:
      - "./compose/grafana-datasources.yaml:/etc/grafana/provisioning/datasources/postrider.yaml:ro"
      - "./compose/grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/postrider.yaml:ro"
      - "./grafana:/etc/grafana/dashboards:ro"
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]

volumes:
  postgres:
  rabbitmq:
