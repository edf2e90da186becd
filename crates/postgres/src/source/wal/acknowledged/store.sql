-- Stores the position $2 of the slot $1. Returns no row unless the slot is held by the process $3, or is free if $3 is null.
select postrider.store_position(slot_name, $2::pg_lsn)
from pg_replication_slots
where slot_name = $1::text and active_pid is not distinct from $3::integer
