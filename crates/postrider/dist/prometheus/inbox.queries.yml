# Inbox metrics for postgres_exporter (--extend.query-path) on the consumer's database.
# docs/monitoring.md lists the grants that its role needs.

postrider_inbox_open:
  query: |
    select consumer, status, count(*) as messages, max(attempts) as attempts
      from postrider.inbox
     where status <> 'completed'
     group by consumer, status
  metrics:
    - consumer:
        usage: LABEL
        description: The consumer's name.
    - status:
        usage: LABEL
        description: received, processing or failed.
    - messages:
        usage: GAUGE
        description: Messages that are not completed.
    - attempts:
        usage: GAUGE
        description: The most attempts that one of them has had.

# This query fails on an inbox older than 0.4.0. The exporter then logs the error and still serves the one above.
postrider_inbox_deferred:
  query: |
    select d.*, l.messages as limit_messages, l.bytes as limit_bytes
      from (select consumer, count(*) as messages, sum(bytes)::float8 as bytes,
                   count(*) filter (where state = 'stopped') as stopped_messages,
                   greatest(extract(epoch from now() - min(due_at) filter (where state = 'retrying')), 0)::float8
                     as overdue_seconds
              from postrider.inbox_deferred
             group by consumer) d,
           postrider.inbox_limits(d.consumer) l
  metrics:
    - consumer:
        usage: LABEL
        description: The consumer's name.
    - messages:
        usage: GAUGE
        description: Deferred messages in any state.
    - bytes:
        usage: GAUGE
        description: The size of the deferred messages.
    - limit_messages:
        usage: GAUGE
        description: How many messages the consumer may defer.
    - limit_bytes:
        usage: GAUGE
        description: How many bytes the consumer may defer.
    - stopped_messages:
        usage: GAUGE
        description: Deferred messages that wait for an operator.
    - overdue_seconds:
        usage: GAUGE
        description: Time since the earliest retry that has not started fell due.
