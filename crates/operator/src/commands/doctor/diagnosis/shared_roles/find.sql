-- Lists the roles of the standard name $1 through which a login can use both this database and another. "moves" has the
-- privileges that such a role has here, as they are written between GRANT and TO, and "objects" what they are granted on.
-- $2 is the role that is to replace it.
with acls (class, object, attname, acl) as (
    select 'schema', oid::regnamespace::text, null::name, nspacl from pg_namespace
    union all select 'function', oid::regprocedure::text, null, proacl from pg_proc where proacl is not null
    union all select 'table', oid::regclass::text, null, relacl from pg_class where relacl is not null
    union all select 'table', attrelid::regclass::text, attname, attacl from pg_attribute where attacl is not null and not attisdropped
), shared as materialized (
    select r.oid, r.rolname, r.rolcanlogin, r.rolreplication, array_agg(distinct login.oid::regrole::text) as logins
    from pg_roles r
    join (select distinct refobjid, dbid from pg_shdepend where refclassid = 'pg_authid'::regclass) uses on uses.refobjid = r.oid
    join pg_database other on other.oid = uses.dbid and other.datname <> current_database() and other.datallowconn
    join pg_roles login on login.rolcanlogin and not login.rolsuper and pg_has_role(login.oid, r.oid, 'usage')
    where r.rolname ~ concat('^', $1::text, '(_of_[a-z0-9_]+)?$')
        and has_database_privilege(login.oid, other.oid, 'connect')
        and has_database_privilege(login.oid, current_database(), 'connect')
    group by 1, 2, 3, 4
), privileges as materialized (
    select grantee, class, object,
        string_agg(distinct concat(lower(privilege_type), ' (' || quote_ident(attname) || ')'), ', ') as actions
    from acls, aclexplode(acl) where grantee in (select oid from shared) group by 1, 2, 3)
select rolname::text as name, logins, to_regrole($2::text) is not null as has_replacement,
    concat_ws(' ', case when rolcanlogin then 'login' else 'nologin' end, case when rolreplication then 'replication' end,
        (select 'in role ' || string_agg(distinct roleid::regrole::text, ', ') from pg_auth_members
            where member = s.oid and roleid::regrole::text !~ '^postrider_')) as attributes,
    array(select format('%s on %s %s', actions, class, string_agg(object, ', ' order by object))
        from privileges where grantee = s.oid group by class, actions order by 1)
    || array(select format('%s on database %I', lower(privilege_type), datname) from pg_database, aclexplode(datacl)
        where datname = current_database() and grantee = s.oid) as moves,
    array(select format('%s %s', class, string_agg(object, ', ' order by object))
        from privileges where grantee = s.oid group by class order by 1) as objects
from shared s where oid in (select grantee from privileges) order by 1
