-- Discards those of the new rows at ($3, $4), of the aggregates $2, that were committed before a decision discarded their
-- aggregate as a whole. Positions of another cluster are not comparable, so the time must agree too. $1 is the slot, and
-- $5 the earliest commit time of the rows.
with decisions as materialized (
  select id, requested_by, requested_at, argument -> 'aggregates' as aggregates,
    case when argument ->> 'before' ~ '^[0-9A-F]{1,8}/[0-9A-F]{1,8}$' then argument ->> 'before' end::pg_lsn as source_end
  from postrider.command
  where verb = 'discard' and requested_at >= $5::timestamptz and argument ->> 'slot' = $1 and argument ? 'applied'),
followers as materialized (
  select q.place, d.id, d.requested_by
  from decisions d
  join unnest($2::bytea[], $3::pg_lsn[], $4::bigint[]) n (key, commit_lsn, index)
    on n.commit_lsn < d.source_end and d.aggregates ? encode(n.key, 'hex')
  cross join lateral (
    select ctid as place, state, committed_at from postrider.quarantine
    where slot = $1 and commit_lsn = n.commit_lsn and index = n.index limit 1) q
  where q.state in ('parked', 'released') and q.committed_at <= d.requested_at)
update postrider.quarantine q
set state = 'discarded', command_id = f.id, changed_by = f.requested_by, changed_at = now()
from followers f where q.ctid = f.place
