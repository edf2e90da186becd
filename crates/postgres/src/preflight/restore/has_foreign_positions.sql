-- Returns a row if the quarantine of the slot $1 has positions that new events would not follow. If the slot was recorded
-- on this cluster, those up to the end of the WAL are its own.
select from pg_replication_slots s left join postrider.relay r on r.slot = s.slot_name
where s.slot_name = $1::text and case
    when r.system_identifier = (select system_identifier::text from pg_control_system())
    then (select max(commit_lsn) from postrider.quarantine where slot = $1) > pg_current_wal_insert_lsn()
    else exists (select from postrider.quarantine
        where slot = $1 and greatest(commit_lsn, command_lsn) >= s.confirmed_flush_lsn - 1) end
