-- Gives the rebuilt event of slot $1 at ($2, $3) the key and the hash $4. An event that is released or due keeps its own, because
-- the relay may be sending its former message.
update postrider.quarantine set row_key = $4::jsonb
where slot = $1 and commit_lsn = $2::pg_lsn and index = $3::bigint and row_key is not null
  and (state = 'parked' or state = 'scheduled' and due_at > clock_timestamp())
