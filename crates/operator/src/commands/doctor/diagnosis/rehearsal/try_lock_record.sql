-- Locks the record of the relay $1, and returns the oldest open transaction. It returns no row if the record is locked.
select pg_snapshot_xmin(pg_current_snapshot())::text as xid from postrider.relay where slot = $1 for update skip locked
