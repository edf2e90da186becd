-- Counts the receipts of the relay $1 and the rows that they name, and returns one of the errors. The untried receipts begin at
-- the position $2.
select count(*) as receipts, min(error) as error,
  count(distinct jsonb_hash_extended(jsonb_build_array(row_key -> 'table', row_key -> 'key'), 0)) as rows
from (
  select row_key, error from postrider.receipt where slot = $1 and retry_at = '-infinity' and commit_lsn >= $2::pg_lsn
  union all
  select row_key, error from postrider.receipt where slot = $1 and retry_at > '-infinity') r
