-- Returns the next $4 positions of the slot $1 after ($2, $3), and whether each row is finished and older than $6 seconds.
-- Paging by primary key bounds the work per transaction. $5 is the position of a polling relay.
select commit_lsn, index,
  state in ('delivered', 'discarded', 'cancelled') and changed_at < now() - $6 * interval '1 second' as is_expired
from postrider.quarantine
where slot = $1 and (commit_lsn, index) > ($2, $3)
  and commit_lsn < coalesce($5, (select s.restart_lsn from pg_replication_slots s where s.slot_name = $1))
order by commit_lsn, index limit $4
