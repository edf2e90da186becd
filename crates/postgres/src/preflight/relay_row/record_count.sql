-- Records the number of transactions that the slot $1 has decoded, unless a quarantine job has locked the row. The commit
-- does not wait for a synchronous standby, because the row would stay locked for as long as the standby is down.
update postrider.relay r set decoded_txns = t.total_txns, stats_epoch = (select stats_reset from pg_stat_archiver)
from pg_stat_replication_slots t
where t.slot_name = r.slot and set_config('synchronous_commit', 'local', true) is not null
    and r.slot in (select slot from postrider.relay where slot = $1::text for update skip locked)
