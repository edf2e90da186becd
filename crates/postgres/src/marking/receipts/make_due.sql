-- Makes the postponed receipts of the relay $1 due. The same applies to those that a dump has brought from a cluster whose
-- WAL had grown further, because this server will not acknowledge their positions. $2 is the end of the polling source,
-- and is empty for the WAL.
update postrider.receipt set retry_at = now()
where slot = $1 and (retry_at > now() or retry_at = '-infinity' and commit_lsn > (
  select coalesce(nullif($2::text, '')::pg_lsn, pg_current_wal_insert_lsn())))
