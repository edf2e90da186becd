-- Returns a row unless the table of deferred messages is missing or has no pages. It needs no privilege.
select
from pg_class c
join pg_namespace n on n.oid = c.relnamespace
where n.nspname = 'postrider' and c.relname = 'inbox_deferred' and pg_relation_size(c.oid) > 0
