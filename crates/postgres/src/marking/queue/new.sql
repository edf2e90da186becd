-- Returns up to $5 untried receipts of the relay $1 whose events are acknowledged, from the position $6 on. Those are below the
-- position $2, or among the first $4 rows of the backfill at $3.
(select ctid::text as place, id::text, row_key::text, false as is_old, commit_lsn, index from postrider.receipt
 where slot = $1 and retry_at = '-infinity' and commit_lsn >= $6::pg_lsn and commit_lsn < $2::pg_lsn
   and commit_lsn is distinct from $3::pg_lsn
 order by commit_lsn, index limit $5::integer)
union all
(select ctid::text, id::text, row_key::text, false, commit_lsn, index from postrider.receipt
 where slot = $1 and retry_at = '-infinity' and $3::pg_lsn >= $6::pg_lsn and commit_lsn = $3::pg_lsn and index < $4::bigint
 order by index limit $5::integer)
order by commit_lsn, index limit $5::integer
