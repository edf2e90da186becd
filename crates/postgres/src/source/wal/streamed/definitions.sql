-- Examines the catalog rows from which the server builds the messages of the outbox tables $3 and of postrider.command, for
-- the slot $1 and the publication $2. The statement locks none of these tables.
--
-- It answers two questions: which transactions have changed those rows ("changes"), and whether the messages also depend on
-- other rows ("obstacles"). Both answers must describe the same rows, so they come from one statement with one snapshot.
--
-- Returns no row if this is not the server that was started at $4, or in a transaction with an id, from which age() would count.
with recursive

-- The catalog rows that both questions examine.
publication as (
    select oid, xmin, xmax, puballtables from pg_publication where pubname = $2::text::name),
members as (
    select prrelid, xmin, xmax from pg_publication_rel where prpubid = (select oid from publication)),
table_ids (ids) as (
    select $3::oid[] || to_regclass('postrider.command')::oid),
tables as (
    select oid, xmin, xmax, relkind, relispartition, relfilenode, reltype, relnamespace
    from pg_class where oid = any ((select ids from table_ids)::oid[])),
columns as (
    select atttypid, xmin, xmax from pg_attribute where attrelid = any ((select ids from table_ids)::oid[]) and attnum > 0),
-- The types of the columns, with the base type of each domain and the element type of each array.
type_ids (id) as (
    select atttypid from columns
    union
    select unnest((select array[typbasetype, typelem] from pg_type where oid = id)) from type_ids),
types as (
    select oid, xmin, xmax, typname, typtype, typoutput from pg_type where oid = any (array(select id from type_ids))),

-- Question 1: which transactions have written one of these rows, or have begun to replace it?
-- A change that is not visible yet has already set xmax in the row that it replaces. A new column does so in pg_class.
versions (written_by, replaced_by) as (
    select xmin, xmax from publication
    union all select xmin, xmax from members
    union all select xmin, xmax from columns
    union all select xmin, xmax from types
    union all select xmin, xmax from pg_enum where enumtypid = any (array(select oid from types where typtype = 'e'))
    -- GRANT also writes a table's own row, which is therefore left out while the table has its first file.
    union all select case when relfilenode <> oid then xmin end, xmax from tables
    -- A table's row type is renamed and moved with it.
    union all select xmin, xmax from pg_type where oid = any (array(select reltype from tables))
    -- A schema's name matters only if one outbox can take the name of another.
    union all select xmin, xmax from pg_namespace
        where oid = any (array(select relnamespace from tables)) and cardinality($3) > 1),
-- age() counts from the next id that the server will assign, which it reads once and after the statement's snapshot.
counter (next_xid) as (
    select id::text::bigint + age(id::xid) from pg_snapshot_xmax(pg_current_snapshot()) id),
slot as (
    select catalog_xmin from pg_replication_slots where slot_name = $1::text and catalog_xmin is not null),
-- Transactions below the slot's catalog_xmin are too old to matter.
writers as (
    select distinct next_xid - age(id) as id, is_visible
    from versions, lateral (values (written_by, true), (replaced_by, false)) writer (id, is_visible), counter, slot
    where age(id) between 1 and age(catalog_xmin)),
changes as (
    select next_xid,
        array(select id from writers) as writers,
        array(select id from writers where is_visible or pg_xact_status(id::text::xid8) = 'aborted') as finished_writers
    from counter, slot),

-- Question 2: do the messages depend on anything else? Each column of "obstacles" is a variant of Obstacle in definitions.rs.
-- A type is self-contained if the text of its values depends only on the rows in "versions".
classified_types as (
    select oid, case
        when typtype in ('d', 'e') or typoutput = 'array_out'::regproc then true
        when typtype = 'c' then false
        -- These built-in types print the names of other objects.
        when oid < 10000 then typname not like 'reg%' and typname <> 'aclitem'
        else (select provolatile = 'i' from pg_proc where oid = typoutput) end as is_self_contained
    from types),
obstacles as (
    select
        -- PostgreSQL 14 has no pg_publication_namespace, so its rows are found through their dependency.
        exists (select from publication where puballtables) or exists (
            select from pg_depend where refclassid = 'pg_publication'::regclass and refobjid = (select oid from publication)
                and classid <> 'pg_publication_rel'::regclass) as is_open_ended,
        (select min(oid)::regclass::text from tables where relkind <> 'r' or relispartition) as partitioned_table,
        (select min(prrelid)::regclass::text from members where prrelid not in (select oid from tables)) as other_table,
        not $3 <@ array(select prrelid from members) as lacks_table,
        (select min(oid)::regtype::text from classified_types where not is_self_contained) as other_type)

select array(select prrelid from members) as tables, changes.*, obstacles.*
from changes, obstacles
where (pg_postmaster_start_time()::text = $4::text) is not false and pg_current_xact_id_if_assigned() is null
