-- Selects the quarantined events for the action $2, which is retry, park or discard. $1 is the slot. A row must have one of
-- the message ids $3, the aggregates $4, the reasons $5 and the positions ($6, $7), and be older than $8 seconds. A null
-- parameter matches every row. If $9 is true, a row that blocks its aggregate stands for the whole aggregate.
--
-- The result has the arguments of postrider.decide, the number of matching rows, the number of other rows in their
-- aggregates, and the snapshot in which they were selected.
with chosen as materialized (
  select commit_lsn, index, case when $9::boolean and scope = 'key' then aggregate_key end as key
  from postrider.quarantine
  where slot = $1 and state in ('parked', 'released')
    and ($2::text <> 'retry' or state = 'parked') and ($2 <> 'park' or state = 'released')
    and ($3::text[] is null or message_id = any ($3))
    and ($4::bytea[] is null or aggregate_key = any ($4))
    and ($5::text[] is null or reason = any ($5))
    and ($6::pg_lsn[] is null or commit_lsn = any ($6) and (commit_lsn, index) in (select * from unnest($6, $7::bigint[])))
    and ($8::float8 is null or parked_at < now() - $8 * interval '1 second')),
keys as materialized (select distinct key from chosen where key is not null)
select array(select key from keys) as aggregates,
  coalesce(array_agg(commit_lsn) filter (where key is null), '{}') as commit_lsns,
  coalesce(array_agg(index) filter (where key is null), '{}') as indexes,
  count(*) as events, pg_current_snapshot()::text as snapshot,
  (select coalesce(sum(q.rows), 0)::bigint from keys k, lateral (
    -- In WHERE, the condition on the action would let the planner scan quarantine_released once for each aggregate.
    select count(*) filter (where ($2 <> 'retry' or state = 'parked') and ($2 <> 'park' or state = 'released')) as rows
    from postrider.quarantine
    where slot = $1 and aggregate_key = k.key and state in ('parked', 'released') and scope = 'key') q) - count(key) as followers
from chosen
