-- The first undelivered row of each aggregate in $2, and of the aggregates of the rows at the positions ($3, $4).
-- Its columns are null if the aggregate has none. $1 is the slot.
select k.key as aggregate_key, head.commit_lsn, head.index, head.state
from (
  select unnest($2::bytea[]) as key
  union
  select q.aggregate_key
  from unnest($3::pg_lsn[], $4::bigint[]) n (commit_lsn, index)
  cross join lateral (
    select aggregate_key from postrider.quarantine
    where slot = $1 and commit_lsn = n.commit_lsn and index = n.index
      and scope = 'key' and aggregate_key is not null limit 1) q) k
left join lateral (
  select commit_lsn, index, state from postrider.quarantine
  where slot = $1 and aggregate_key = k.key and state in ('parked', 'released') and scope = 'key'
  order by aggregate_key, commit_lsn, index limit 1) head on true
