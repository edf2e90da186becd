-- The day of the outbox's oldest daily partition, if the outbox has daily partitions and can hold timers.
select regexp_replace(min(p.relname::text), '^outbox_(....)(..)', '\1-\2-') as day
from pg_namespace n
join pg_class c on c.relnamespace = n.oid and c.relname = 'outbox'
join pg_attribute a on a.attrelid = c.oid and a.attname = 'due_at'
join pg_inherits i on i.inhparent = c.oid
join pg_class p on p.oid = i.inhrelid and p.relname ~ '^outbox_[0-9]{8}$'
where n.nspname = 'postrider' and exists (select from pg_proc where pronamespace = n.oid and proname = 'drop_outbox_partition')
