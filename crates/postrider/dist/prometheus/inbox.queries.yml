# Inbox metrics for postgres_exporter (--extend.query-path) on the consumer's database.
# Its role needs: grant usage on schema postrider to …; grant select on postrider.inbox to …;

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
