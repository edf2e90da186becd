-- Counts the receipts of the relay $1 and the rows that they name, and returns one of the errors.
-- Schema: 12 and later
select count(*) as receipts, count(distinct jsonb_hash_extended(row_key - 'hash', 0)) as rows, min(error) as error
from postrider.receipt where slot = $1
