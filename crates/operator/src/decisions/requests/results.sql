-- Groups the rows that the requests $2 of the slot $1 name by their result. Rows of an aggregate count only up to the
-- position $3, at which the rows were selected. Finished rows are included only if $4 is true, because finding them scans the
-- table. Each group lists the positions of its first $5 rows. $6 is the snapshot of the selection.
--
-- The lateral subqueries force index lookups even if the table has no statistics yet.
with asked as materialized (select argument, requested_at from postrider.command where id = any ($2::bigint[])),
keys as materialized (
  select distinct decode(k, 'hex') as key from asked, jsonb_array_elements_text(argument -> 'aggregates') k),
places as materialized (
  select distinct substring(p from '^(.*)/')::pg_lsn as commit_lsn, split_part(p, '/', 3)::bigint as index
  from asked, jsonb_array_elements_text(argument -> 'positions') p),
named as (
  select q.* from keys k, lateral (
    select commit_lsn, index, state, reason from postrider.quarantine
    where slot = $1 and aggregate_key = k.key and state in ('parked', 'released') and scope = 'key' and commit_lsn <= $3::pg_lsn
    offset 0) q
  union all
  select q.* from places p, lateral (
    select commit_lsn, index, state, reason from postrider.quarantine
    where slot = $1 and commit_lsn = p.commit_lsn and index = p.index and state in ('parked', 'released', 'scheduled')
    offset 0) q
  union all
  -- These were delivered or discarded after the selection, by any request. The relay's transaction may have begun earlier, so
  -- the snapshot decides, and the time only excludes rows whose transaction IDs have wrapped around.
  select commit_lsn, index, state, reason from postrider.quarantine
  where $4::boolean and slot = $1 and state in ('delivered', 'discarded', 'cancelled')
    and changed_at >= (select min(requested_at) from asked) - interval '1 hour'
    and (command_id = any ($2)
      or ((commit_lsn, index) in (select * from places)) is true
      or scope = 'key' and commit_lsn <= $3 and (aggregate_key in (select key from keys)) is true
        and (age(xmin) <= age(pg_snapshot_xmax($6::text::pg_snapshot)::xid)
          or xmin = any (array(select pg_snapshot_xip($6::text::pg_snapshot)::xid)))))
select state, case when state = 'parked' then reason end as reason, count(*) as events,
  (array_agg(commit_lsn order by commit_lsn, index) filter (where $5::integer > 0))[:$5] as commit_lsns,
  (array_agg(index order by commit_lsn, index) filter (where $5 > 0))[:$5] as indexes
from named group by 1, 2 order by 1, 2
