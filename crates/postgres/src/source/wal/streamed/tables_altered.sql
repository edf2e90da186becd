-- Whether a table in $2 or one of its partitions may have been altered during a transaction that the slot $1 has yet to
-- send. Such a change cannot be older than the slot's catalog_xmin. The statement locks none of the tables.
-- It need not find a rewrite or a truncation, because a walsender that has missed one fails with an error.
--
-- A partition that was attached and removed again leaves no trace. It cannot be removed while a transaction that has written
-- to it is open. If the transaction $3 is given and has ended, a partitioned table therefore counts as altered.
with recursive tables (id) as (
    select unnest($2::oid[])
    union
    select inhrelid from pg_inherits join tables on inhparent = id)
select exists (
    select from tables, lateral (
        select xmin from pg_inherits where inhrelid = id
        union all
        select xmin from pg_attribute where attrelid = id
        union all
        select xmin from pg_publication_rel where prrelid = id) catalog_row (written_by)
    where age(written_by) <= age(slot.catalog_xmin)
        -- The id in a frozen row can appear to lie far in the future.
        and age(written_by) > -1000000)
    or $3::oid is not null and exists (select from pg_class where oid = any ($2) and relkind = 'p')
        and not exists (select from pg_locks where transactionid = $3::text::xid and mode = 'ExclusiveLock') as is_altered
from pg_replication_slots slot where slot_name = $1::text
