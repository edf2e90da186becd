-- Returns the current snapshot without the epochs of its ids, which are sent as oid because that type is unsigned too.
-- The start time identifies the server. On a standby, pg_current_wal_lsn() fails.
select pg_postmaster_start_time()::text as started,
  pg_current_wal_lsn() as wal_end,
  pg_snapshot_xmax(s)::xid::text::oid as xmax,
  array(select pg_snapshot_xip(s)::xid::text::oid) as running
from pg_current_snapshot() s
