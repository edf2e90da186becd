-- The foreign keys that forbid deleting a referenced row of the table or partition $1, if their own table has data.
select k.conname::text as name, k.conrelid::regclass::text as referrer
from pg_constraint k
where k.confrelid = $1::oid and k.contype = 'f' and k.confdeltype in ('a', 'r') and k.conrelid <> k.confrelid
    and pg_relation_size(k.conrelid) > 0
order by 1, 2
