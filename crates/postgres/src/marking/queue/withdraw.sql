-- Deletes the receipts of the relay $1 that were taken from the table for the rows in the JSON array $2, whose events' own receipts
-- are being dropped.
delete from postrider.receipt r using jsonb_array_elements($2::jsonb) given (row_key)
where r.row_key -> 'key' = given.row_key -> 'key' and r.row_key -> 'table' = given.row_key -> 'table'
  and r.slot = $1 and r.row_key ->> 'hash' is null
