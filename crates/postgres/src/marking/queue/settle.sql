-- Of the receipts at the locations $1 with the ids $2, deletes those for which $3 is true. Those for which $5 is true have not had
-- their turn, so they stay due and keep their order. The others get the errors $4, and are tried again after a tenth of their age.
with given as (
  select * from unnest($2::uuid[], $3::boolean[], $4::text[], $5::boolean[]) with ordinality n (id, is_done, error, is_postponed, number)),
deleted as (delete from postrider.receipt where ctid = any ($1::tid[]) and id in (select id from given where is_done))
update postrider.receipt r
set error = case when g.is_postponed then r.error else g.error end,
  retry_at = now() + case when g.is_postponed then g.number * interval '1 microsecond'
    else least(greatest((now() - r.created_at) / 10, '1 s'), '5 min') end
from given g where r.ctid = any ($1::tid[]) and r.id = g.id and not g.is_done
