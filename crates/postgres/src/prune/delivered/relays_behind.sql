-- Returns a row for each running relay that has not reached the position $1. Unless $2 is empty, only that relay counts.
select from postrider.relay r join pg_replication_slots s on s.slot_name = r.slot
where s.active and s.confirmed_flush_lsn < $1::pg_lsn and $2::text in ('', r.slot)
