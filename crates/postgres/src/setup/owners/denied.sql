-- Finds the roles whose SECURITY DEFINER functions use a function or a table of another owner, and lack the privilege for it.
-- There is one row for each such role and part, which is the inbox or the relay. `cure` gives the role the rest of that part,
-- so that no function comes to run as another role with more privileges.
--
-- The outbox and the functions for its partitions are left out, because they may belong to the application's role.
with recursive schema as (
    select oid from pg_namespace where nspname = 'postrider'
), functions as materialized (
    select oid, proname::text as name, proowner as owner, prosecdef, prosrc from pg_proc
    where pronamespace = (select oid from schema) and proname not like '%outbox%'
), tables as materialized (
    select oid, relname::text as name, relowner as owner from pg_class
    where relnamespace = (select oid from schema) and relkind = 'r' and relname not like '%outbox%'
), objects as (
    select name, owner, 'function ' || oid::regprocedure as object from functions
    union all select name, owner, 'table ' || oid::regclass from tables
), runs (role, oid, is_called) as (
    -- Each function that runs as a role, or that is called from one which does.
    select owner, oid, false from functions where prosecdef and (select count(distinct owner) from objects) > 1
    union
    select r.role, callee.oid, true from runs r
    join functions caller on caller.oid = r.oid and (not caller.prosecdef or caller.owner = r.role)
    join functions callee on strpos(caller.prosrc, 'postrider.' || callee.name || '(') > 0
), denied (role, name, owner) as (
    select r.role, f.name, f.owner from runs r join functions f using (oid)
    where r.is_called and not has_function_privilege(r.role, f.oid, 'execute')
    union
    select r.role, t.name, t.owner from runs r
    join functions f on f.oid = r.oid and (not f.prosecdef or f.owner = r.role)
    cross join regexp_matches(f.prosrc, '(insert|update|delete|from|join)(?: into| from)? postrider[.](\w+)', 'g') use
    join tables t on t.name = use[2]
    where not has_table_privilege(r.role, t.oid, case when use[1] in ('from', 'join') then 'select' else use[1] end)
), parts as (
    select role, starts_with(name, 'inbox') as is_inbox, array_agg(distinct name) as names,
        string_agg(distinct owner::regrole::text, ' and ') as owners
    from denied where owner <> role group by 1, 2
)
select role::regrole::text, is_inbox, names, owners, array(
    select format('alter %s owner to %s', o.object, p.role::regrole) from objects o
    where o.owner <> p.role and starts_with(o.name, 'inbox') = p.is_inbox order by o.object collate "C") as cure
from parts p order by 1, 2
