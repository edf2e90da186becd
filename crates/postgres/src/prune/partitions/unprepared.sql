select p.partdefid::regclass::text as name, coalesce(pg_size_pretty(pg_relation_size(p.partdefid)), 'dropped') as size
from pg_namespace n
join pg_class c on c.relnamespace = n.oid and c.relname = 'outbox'
join pg_partitioned_table p on p.partrelid = c.oid and p.partdefid <> 0
where n.nspname = 'postrider'
  and exists (select from pg_proc where pronamespace = n.oid and proname = 'create_outbox_partitions')
  and not exists (select from pg_class
    where relnamespace = n.oid and relname = ('outbox_' || to_char(current_date + 1, 'YYYYMMDD'))::name)
