-- Of the receipts at the locations $1 with the ids $2, deletes those for which $3 is true. The others get the errors $4, and
-- are tried again after a tenth of their age.
-- Schema: 12 and later
with given as (select * from unnest($2::uuid[], $3::boolean[], $4::text[]) n (id, is_done, error)),
deleted as (delete from postrider.receipt where ctid = any ($1::tid[]) and id in (select id from given where is_done))
update postrider.receipt r
set error = g.error, retry_at = now() + least(greatest((now() - r.created_at) / 10, '1 s'), '5 min')
from given g where r.ctid = any ($1::tid[]) and r.id = g.id and not g.is_done
