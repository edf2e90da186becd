-- Writes receipts of the relay $1 for the events at the positions $2 and $3, whose rows have the keys $4. The relay stores
-- its position afterwards, so a standby that has the position has the receipts too, and this commit need not wait for one.
insert into postrider.receipt (slot, commit_lsn, index, row_key)
select $1::text, n.commit_lsn, n.index, n.row_key::jsonb
from unnest($2::pg_lsn[], $3::bigint[], $4::text[]) n (commit_lsn, index, row_key), set_config('synchronous_commit', 'local', true)
