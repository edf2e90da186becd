-- Returns each aggregate of the slot $1 that has waiting rows, with their first position and their number.
select distinct on (aggregate_key) aggregate_key, commit_lsn, index,
  count(*) over (partition by aggregate_key order by commit_lsn, index
    rows between unbounded preceding and unbounded following) as rows
from postrider.quarantine where slot = $1 and state = 'waiting' and aggregate_key is not null
order by aggregate_key, commit_lsn, index
