-- The same as store.sql, on the schemas of releases 0.2 and 0.3. The row is locked before the slot is read, because the
-- process may lose the slot during the wait.
-- Schema: 7 to 8
with locked as materialized (
    select slot,
        greatest($2::pg_lsn, coalesce(watermark, case when acknowledged_lsn = delivered_lsn + 1 then acknowledged_lsn end)) as lsn
    from postrider.relay where slot = $1::text for no key update)
update postrider.relay r set acknowledged_lsn = locked.lsn, delivered_lsn = locked.lsn - 1
from locked
where r.slot = locked.slot
    and (select active_pid from pg_replication_slots where slot_name = locked.slot) is not distinct from $3::integer
