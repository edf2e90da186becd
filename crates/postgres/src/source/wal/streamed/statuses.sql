-- Returns the status of each 32-bit transaction id in $1, which is null if the server does not know it. The epoch is
-- taken from a current id, because the slot keeps the two less than 2^31 apart.
-- Returns no row if this is not the server that was started at $2. A pooler can move a connection to another one.
select xid, case when age(xid::text::xid) > 0
    then pg_xact_status((next_xid + (xid::bigint - next_xid)::bit(32)::integer)::text::xid8) end as status
from unnest($1::oid[]) xid, (select pg_snapshot_xmax(pg_current_snapshot())::text::bigint as next_xid offset 0) snapshot
where (pg_postmaster_start_time()::text = $2::text) is not false
