-- Lists the aggregates of the slot $1 whose undelivered rows block later events, each with its first position. This takes
-- one index scan or sort; a join would be slow without statistics.
select distinct on (aggregate_key) aggregate_key, commit_lsn, index,
  bool_or(state = 'released') over (partition by aggregate_key order by commit_lsn, index
    rows between unbounded preceding and unbounded following) as is_releasing
from postrider.quarantine
where slot = $1 and state in ('parked', 'released') and scope = 'key' and aggregate_key is not null
order by aggregate_key, commit_lsn, index
