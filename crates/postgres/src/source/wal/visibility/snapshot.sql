-- Returns the current snapshot without the epochs of its ids, which are sent as oid because that type is unsigned too.
--
-- There is no row unless the server is a primary that was started at $1. A pooler can move a connection to another server,
-- where the id of a lost commit would look finished. $1 is null if the time is unknown.
select pg_current_wal_lsn() as wal_end,
  pg_snapshot_xmax(s)::xid::text::oid as xmax,
  array(select pg_snapshot_xip(s)::xid::text::oid) as running
from pg_current_snapshot() s
where not pg_is_in_recovery() and ($1::text is null or $1 = pg_postmaster_start_time()::text)
