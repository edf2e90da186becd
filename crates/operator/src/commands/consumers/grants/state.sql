-- Examines each need in the JSON array $1. It reads only catalogs, so any login can find what is missing.
select coalesce(case n.kind
        when 'role' then r.oid is not null
        when 'replication' then r.rolreplication or r.rolsuper
        -- Since PostgreSQL 16, the creator of a role is a member without its privileges.
        when 'member' then pg_has_role(r.oid, g.oid, case when r.rolinherit then 'usage' else 'member' end)
        -- A role that has yet to be created will have the privileges of PUBLIC.
        when 'database' then has_database_privilege(coalesce(r.rolname, 'public'), d.oid, 'connect')
        when 'schema' then has_schema_privilege(r.oid, s.oid, n.privilege)
        when 'table' then has_table_privilege(r.oid, c.oid, n.privilege)
        when 'column' then has_column_privilege(r.oid, c.oid, a.attnum, n.privilege)
        when 'function' then has_function_privilege(r.oid, p.oid, n.privilege) end, false) as is_met,
    -- An object that does not exist yet will be installed by this login.
    coalesce(case n.kind
        when 'role' then me.rolsuper or me.rolcreaterole
        when 'replication' then me.rolsuper or me.rolcreaterole and me.rolreplication
        when 'member' then coalesce(pg_has_role(g.oid, 'member with admin option'), me.rolsuper or me.rolcreaterole)
            or me.rolcreaterole and current_setting('server_version_num')::integer < 160000
        when 'database' then has_database_privilege(d.oid, 'connect with grant option')
        when 'schema' then has_schema_privilege(s.oid, 'usage with grant option')
        when 'function' then has_schema_privilege(s.oid, 'usage') and has_function_privilege(p.oid, 'execute with grant option')
        else has_schema_privilege(s.oid, 'usage') and has_table_privilege(c.oid, n.privilege || ' with grant option')
        end, true) as is_allowed,
    n.kind = 'role' or r.oid is not null and (n.kind = 'replication' or coalesce(g.oid, o.owner) is not null) as has_objects,
    pg_get_userbyid(o.owner)::text as owner
from rows from (jsonb_to_recordset($1::jsonb) as (kind text, role text, member_of text, schema text, name text, attribute text, privilege text))
        with ordinality n (kind, role, member_of, schema, name, attribute, privilege, number)
    join pg_roles me on me.rolname = current_user
    join pg_database d on d.datname = current_database()
    left join pg_roles r on r.rolname = n.role
    left join pg_roles g on g.rolname = n.member_of
    left join pg_namespace s on s.nspname = n.schema
    left join pg_class c on n.kind in ('table', 'column') and c.relnamespace = s.oid and c.relname = n.name
    left join pg_attribute a on a.attrelid = c.oid and a.attname = n.attribute
    left join lateral (
        select oid, proowner from pg_proc where n.kind = 'function' and pronamespace = s.oid and proname = n.name limit 1) p on true,
    lateral (
        select case n.kind when 'database' then d.datdba when 'schema' then s.nspowner else coalesce(c.relowner, p.proowner) end) o (owner)
order by n.number
