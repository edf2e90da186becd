# Postgres, RabbitMQ and the relay, to try them on one machine. From the top of the checkout:
#   docker compose --file crates/postrider/dist/compose.yaml up --build
# Then write an event from another terminal:
#   docker compose --file crates/postrider/dist/compose.yaml exec postgres psql -U postgres shop -c \
#     "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload) values ('order', '42', 'placed', '{}')"
# To see its message, open http://localhost:15672/#/queues/shop/events, log in as "admin" with the password "admin",
# and choose "Get messages". The relay's status page is at http://localhost:9465/.
#
# If a local server already uses one of the ports, set POSTGRES_PORT, AMQP_PORT, MANAGEMENT_PORT or STATUS_PORT to a free one.
# The passwords are examples, so all ports are published on localhost only.

name: postrider

# Each service gets an image named after it. Two services that build the same tag can fail with "already exists".
x-relay: &relay
  build:
    context: ../../..
    dockerfile: crates/postrider/dist/Dockerfile

services:
  postgres:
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
    image: rabbitmq:4.2-management
    # RabbitMQ names its data directory after the host, so the name must be stable.
    hostname: rabbitmq
    # As root, the health check could create the Erlang cookie first, which the broker then cannot read.
    user: rabbitmq
    volumes:
      - "./compose/rabbitmq.conf:/etc/rabbitmq/conf.d/20-postrider.conf:ro"
      - "./compose/definitions.json:/etc/rabbitmq/definitions.json:ro"
      - "rabbitmq:/var/lib/rabbitmq"
    ports: ["127.0.0.1:${AMQP_PORT:-5672}:5672", "127.0.0.1:${MANAGEMENT_PORT:-15672}:15672"]
    healthcheck:
      test: ["CMD", "rabbitmq-diagnostics", "--quiet", "check_port_connectivity"]
      interval: 5s
      timeout: 10s
      retries: 30

  # Creates the schema, tables, publication and slot if they are missing.
  init:
    <<: *relay
    command: ["init"]
    environment:
      POSTRIDER_POSTGRES_URL: postgres://postgres:postgres@postgres/shop
    depends_on:
      postgres: { condition: service_healthy }

  roles:
    image: postgres:17
    command:
      - "psql"
      - "postgres://postgres:postgres@postgres/shop"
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
      POSTRIDER_POSTGRES_URL: postgres://postrider_relay:relay@postgres/shop
      POSTRIDER_RABBITMQ_URL: amqp://relay:relay@rabbitmq/shop
      POSTRIDER_LIMITS_SPILL_BYTES: "1073741824"
      POSTRIDER_RECOVER_AUTO: "true"
      POSTRIDER_QUARANTINE_AUTO_RETRY: "true"
    ports: ["127.0.0.1:${STATUS_PORT:-9465}:9465"]
    depends_on:
      roles: { condition: service_completed_successfully }
      rabbitmq: { condition: service_healthy }

volumes:
  postgres:
  rabbitmq:
