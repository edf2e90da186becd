-- Locks the row of the relay $1. Returns whether the walsender $2 has the slot, or was the last one that a relay has used.
select coalesce(
    (select active_pid::text from pg_replication_slots where slot_name = r.slot),
    split_part(r.decisions_seen ->> 'session', '/', 1), '') = $2::text as is_ours
from postrider.relay r where slot = $1::text for no key update
