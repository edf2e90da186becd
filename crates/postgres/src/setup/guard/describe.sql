-- Describes each table of the schemas $1 and the names $2, and each other table that has the trigger $3 or $4. The first of those
-- is current if it has the arguments $5. It misses changes if it lacks one of them that is a column of the table, or lacks any
-- due time although they have one, or if it has a filter that is not among them. A listed table need not exist.
with listed (schema, name) as (
    select * from unnest($1::text[], $2::text[])
), triggers as materialized (
    select t.tgrelid, t.tgname, t.tgenabled, t.tgargs, t.tgparentid
    from pg_proc p join pg_depend d on d.refclassid = p.tableoid and d.refobjid = p.oid and d.classid = 'pg_trigger'::regclass
    join pg_trigger t on t.oid = d.objid
    where p.pronamespace = to_regnamespace('postrider') and p.proname = 'refuse_changed_event' and t.tgname in ($3::text, $4::text)
), tables (schema, name, oid, is_listed) as (
    select l.schema, l.name, c.oid, true
    from listed l left join pg_namespace n on n.nspname = l.schema left join pg_class c on c.relnamespace = n.oid and c.relname = l.name
    union all
    select n.nspname, c.relname, c.oid, false from pg_class c join pg_namespace n on n.oid = c.relnamespace
    where c.oid in (select tgrelid from triggers where tgparentid = 0) and (n.nspname, c.relname) not in (table listed)
        and pg_has_role(c.relowner, 'usage') and has_schema_privilege(n.oid, 'usage'))
select schema::text, name::text, is_listed, oid is not null as exists,
    exists (select from pg_class c where c.oid = tables.oid and relkind = 'p') as is_partitioned,
    (select count(*) = 2 from triggers where tgrelid = tables.oid) as is_guarded,
    exists (select from triggers where tgrelid = tables.oid and tgenabled not in ('O', 'A')) as is_disabled,
    exists (select from triggers where tgrelid = tables.oid and tgname = $3::text and tgargs = (
        select string_agg(convert_to(argument, current_setting('server_encoding')) || decode('00', 'hex'), '' order by n)
        from unnest($5::text[]) with ordinality a (argument, n))) as has_arguments,
    exists (
        select from triggers t, decode('00', 'hex') nul, lateral (
            select array(select argument from unnest($5::text[]) argument where position(
                nul || convert_to(argument, current_setting('server_encoding')) || nul in nul || t.tgargs) > 0)) g (arguments)
        where t.tgrelid = tables.oid and t.tgname = $3::text and (
            exists (select from pg_attribute where attrelid = t.tgrelid and attnum > 0
                and attname::text = any ($5::text[]) and attname::text <> all (g.arguments))
            or starts_with(($5::text[])[1], '{"due":') and position('{"due":'::bytea in t.tgargs) <> 1
            or position(nul || '{"only":'::bytea in nul || t.tgargs) > 0
                and not exists (select from unnest(g.arguments) argument where starts_with(argument, '{"only":')))) as misses_changes
from tables order by 1, 2
