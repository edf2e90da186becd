-- Lists the recorded slots other than $1 that retain WAL and are not in use.
select r.slot, pg_size_pretty(greatest(pg_current_wal_lsn() - s.restart_lsn, 0)) as retained
from postrider.relay r join pg_replication_slots s on s.slot_name = r.slot and s.database = current_database()
where r.slot <> $1::text and not s.active and s.restart_lsn is not null and not pg_is_in_recovery() order by r.slot
