# The pair of servers that tests share where none are installed: `cargo xtask test` starts and stops it.
services:
  postgres:
    image: postgres:17
    container_name: postrider-test-postgres
    environment:
      POSTGRES_PASSWORD: superuser-secret
      POSTGRES_HOST_AUTH_METHOD: scram-sha-256
    command: >-
      postgres
      -c wal_level=logical -c max_wal_senders=64 -c max_replication_slots=512 -c max_connections=200 -c fsync=off
    ports: ["127.0.0.1:30432:5432"]
    healthcheck:
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "postgres"]
      interval: 1s
      timeout: 5s
      retries: 60
  rabbitmq:
    image: rabbitmq:4.2
    container_name: postrider-test-rabbitmq
    hostname: postrider-test-rabbitmq
    # As root, the health check could create the Erlang cookie first, which the broker then cannot read.
    user: rabbitmq
    ports: ["127.0.0.1:30672:5672"]
    healthcheck:
      test: ["CMD", "rabbitmq-diagnostics", "--quiet", "check_port_connectivity"]
      interval: 3s
      timeout: 20s
      retries: 40
