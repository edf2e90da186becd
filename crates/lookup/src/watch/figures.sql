-- Reads the figures of the consumer $1 at a cost that does not depend on the size of its inbox. Each scan of an index stops after
-- $2 rows. If the consumer has that many deferred messages, their number and size are estimated from about 400 pages of the table.
with oldest as materialized (
    select state, deferred_at, due_at, bytes from postrider.inbox_deferred
    where consumer collate "C" = $1 order by deferred_at limit $2::integer),
known as materialized (
    select count(*) as messages, coalesce(sum(bytes), 0) as bytes, count(*) < $2::integer as is_complete,
        count(*) filter (where state = 'stopped') as stopped, min(deferred_at) as deferred_at,
        min(due_at) filter (where state = 'retrying') as due_at
    from oldest),
sampling as materialized (
    select least(1, 400 * current_setting('block_size')::float8 / greatest(pg_relation_size('postrider.inbox_deferred'), 1)) as share),
sample as materialized (
    select count(*) as messages, coalesce(sum(bytes), 0) as bytes, count(*) filter (where state = 'stopped') as stopped
    from postrider.inbox_deferred tablesample system ((select 100 * share from sampling)) repeatable (0)
    where consumer = $1 and not (select is_complete from known)),
-- The next two indexes have the rows of all consumers.
stopped as materialized (
    select count(*) filter (where consumer = $1) as messages, count(*) < $2::integer as is_complete
    from (select consumer from postrider.inbox_deferred
          where state = 'stopped' and not (select is_complete from known) order by number limit $2::integer) s),
failed as materialized (
    select count(*) filter (where consumer = $1 and status = 'failed') as messages, count(*) < $2::integer as is_complete
    from (select consumer, status from postrider.inbox where status <> 'completed' order by received_at limit $2::integer) s)
select known.is_complete,
    greatest(known.messages, sample.messages / share)::bigint as deferred,
    greatest(known.bytes, sample.bytes / share)::bigint as bytes,
    greatest(known.stopped, sample.stopped, stopped.messages) as stopped, stopped.is_complete as is_stopped_complete,
    failed.messages as failed, failed.is_complete as is_failed_complete,
    extract(epoch from now() - known.deferred_at)::bigint as oldest_s,
    extract(epoch from now() - known.due_at)::bigint as overdue_s,
    (select extract(epoch from now() - completed_at)::bigint from postrider.inbox
     where consumer = $1 and status = 'completed' and completed_at is not null order by completed_at desc limit 1) as last_handled_s,
    -- A transaction holds this lock from its claim until it ends. Unlike the time at which it began, every role sees its locks.
    array(select pid || ' ' || virtualtransaction from pg_locks
          where relation = 'postrider.inbox'::regclass and mode = 'RowExclusiveLock' and pid is not null
            and database = (select oid from pg_database where datname = current_database())) as attempts,
    has_function_privilege('postrider.inbox_limits(text)', 'execute') as may_read_limits,
    current_database()::text as database
from known, sampling, sample, stopped, failed
