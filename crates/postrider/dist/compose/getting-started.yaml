# Adapts compose.yaml to docs/getting-started.md, which shows an event that no queue is bound for.

services:
  init:
    environment:
      POSTRIDER_RABBITMQ_EXCHANGE: postrider.tutorial

  postrider:
    environment:
      # The queue `events` receives every event from the usual exchange, but only those of orders from this one.
      POSTRIDER_RABBITMQ_EXCHANGE: postrider.tutorial
      # Quarantine the event without a wait of two minutes, and leave the retry to the reader.
      POSTRIDER_RETRY_ATTEMPTS: "2"
      POSTRIDER_QUARANTINE_AUTO_RETRY: "false"
