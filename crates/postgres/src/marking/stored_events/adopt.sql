-- Stores the keys in the JSON array $2 with the events of the relay $1 at their positions. An event that has been finished
-- since it was selected gets a receipt instead.
with given as (select * from jsonb_to_recordset($2::jsonb) n (commit_lsn pg_lsn, index bigint, row_key jsonb)),
adopted as (
  update postrider.quarantine q set row_key = g.row_key from given g
  where (q.slot, q.commit_lsn, q.index) = ($1, g.commit_lsn, g.index) and q.state in ('parked', 'released', 'waiting', 'scheduled')
  returning q.commit_lsn, q.index)
insert into postrider.receipt (slot, row_key)
select $1, row_key from given where (commit_lsn, index) not in (table adopted)
