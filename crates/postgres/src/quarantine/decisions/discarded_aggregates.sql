-- The aggregates that a decision has discarded as a whole, and whose followers the slot $1 may send from its position $2 on.
-- The followers lie between the first discarded row from there on and the end of the source at the time of the decision.
with decisions as materialized (
  select id, argument -> 'aggregates' as aggregates,
    case when argument ->> 'before' ~ '^[0-9A-F]{1,8}/[0-9A-F]{1,8}$' then argument ->> 'before' end::pg_lsn as source_end
  from postrider.command
  where verb = 'discard' and argument ->> 'slot' = $1 and argument ? 'applied' and jsonb_typeof(argument -> 'aggregates') = 'array'),
keys as materialized (
  select decode(k, 'hex') as key, d.id, d.source_end from decisions d, jsonb_array_elements_text(d.aggregates) k
  where d.source_end > $2::pg_lsn and k ~ '^[0-9a-f]{32}$'),
candidates as (
  select key, '0/0'::pg_lsn as commit_lsn, 0::bigint as index, false as is_row, source_end from keys
  union all
  select aggregate_key, commit_lsn, index, true, null from postrider.quarantine
  where exists (select from keys) and slot = $1 and commit_lsn >= $2 and state = 'discarded'
    and ((aggregate_key, command_id) in (select key, id from keys)) is true)
select distinct on (key) key as aggregate_key, commit_lsn, index, max(source_end) over (partition by key) as source_end
from candidates order by key, is_row desc, commit_lsn, index
