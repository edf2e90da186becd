-- Deletes the untried receipts of the relay $1 that queue/new.sql does not return for the same $2, $3 and $4.
delete from postrider.receipt
where slot = $1 and retry_at = '-infinity'
  and case when commit_lsn = $3::pg_lsn then index >= $4::bigint else commit_lsn >= $2::pg_lsn end
