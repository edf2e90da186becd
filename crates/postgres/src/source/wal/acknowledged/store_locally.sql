-- The same as store.sql, but it returns no row if the server has synchronous standbys. Its commit never waits for one.
select postrider.store_position(slot_name, $2::text::pg_lsn), set_config('synchronous_commit', 'local', true)
from pg_get_replication_slots()
where slot_name = $1::text and active_pid = $3::integer and current_setting('synchronous_standby_names') = ''
