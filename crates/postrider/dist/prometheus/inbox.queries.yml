# Inbox metrics for postgres_exporter (--extend.query-path) on the consumer's database.
# A described consumer needs no exporter. docs/monitoring.md lists the grants that its role needs.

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

# This query reads one index entry for each consumer. It is separate so that the previous one still works for a role
# that may not read deferred_at.
postrider_inbox_deferred_oldest:
  query: |
    with recursive oldest as (
      (select consumer, deferred_at from postrider.inbox_deferred order by consumer collate "C", deferred_at limit 1)
      union all
      select following.*
        from oldest,
             lateral (select consumer, deferred_at from postrider.inbox_deferred
                       where consumer collate "C" > oldest.consumer
                       order by consumer collate "C", deferred_at limit 1) following)
    select consumer, greatest(extract(epoch from now() - deferred_at), 0)::float8 as seconds from oldest
  metrics:
    - consumer:
        usage: LABEL
        description: The consumer's name.
    - seconds:
        usage: GAUGE
        description: Time since the oldest deferred message was stored.

# A transaction holds this lock from its claim until it ends.
postrider_inbox_longest:
  query: |
    select current_database()::text as inbox, greatest(extract(epoch from now() - min(a.xact_start)), 0)::float8 as attempt_seconds
      from pg_locks l join pg_stat_activity a using (pid)
     where l.relation = to_regclass('postrider.inbox') and l.mode = 'RowExclusiveLock' and a.datname = current_database()
  metrics:
    - inbox:
        usage: LABEL
        description: The database's name.
    - attempt_seconds:
        usage: GAUGE
        description: The age of the oldest open transaction of any handler in the database.
