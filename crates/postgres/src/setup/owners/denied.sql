-- Finds the roles whose SECURITY DEFINER functions use a function or a table of another owner, and lack the privilege for it.
-- There is one row for each such role and part, which is the inbox or the relay. `cure` gives the role the rest of that part,
-- so that no function comes to run as another role with more privileges.
--
-- The outbox and the functions for its partitions are left out, because they may belong to the application's role. They are
-- recognized by the word "outbox", so no other function or table may have it in its name.
--
-- PostgreSQL records no dependencies for a function body that is a string, so "calls" and "table_uses" search its text. They
-- rely on the style of the files in sql/: key words are in lower case, and every object is written as postrider.NAME.
with recursive schema as (
    select oid from pg_namespace where nspname = 'postrider'
), functions as materialized (
    select oid, proname::text as name, proowner as owner, prosecdef as is_definer, prosrc as body from pg_proc
    where pronamespace = (select oid from schema) and proname not like '%outbox%'
), tables as materialized (
    select oid, relname::text as name, relowner as owner from pg_class
    where relnamespace = (select oid from schema) and relkind = 'r' and relname not like '%outbox%'
), objects as (
    select name, owner, 'function ' || oid::regprocedure as object from functions
    union all select name, owner, 'table ' || oid::regclass from tables
), ownership as (
    -- No body needs to be searched if all objects have the same owner.
    select count(distinct owner) > 1 as is_mixed from objects
), calls as materialized (
    -- A name before an opening parenthesis is a call of every function with that name.
    select oid as caller, array(select match[1] from regexp_matches(body, 'postrider[.](\w+)[(]', 'g') match) as callees
    from functions where (select is_mixed from ownership)
), runs (role, function) as (
    -- A SECURITY DEFINER function runs as its owner, and so do the ordinary functions that it calls, at any depth.
    select owner, oid from functions where is_definer and (select is_mixed from ownership)
    union
    select r.role, f.oid from runs r join calls c on c.caller = r.function join functions f on f.name = any (c.callees)
    where not f.is_definer
), table_uses as (
    -- The words before a table's name show which privilege the statement needs. "delete from" is one match, and so does not
    -- also count as "from".
    select r.role, match[2] as name, case match[1]
        when 'insert into' then 'insert'
        when 'update' then 'update'
        when 'delete from' then 'delete'
        else 'select' end as privilege
    from runs r join functions f on f.oid = r.function
    cross join regexp_matches(f.body, '(insert into|update|delete from|from|join) postrider[.](\w+)', 'g') match
), denied (role, name, owner) as (
    select r.role, f.name, f.owner from runs r join calls c on c.caller = r.function join functions f on f.name = any (c.callees)
    where not has_function_privilege(r.role, f.oid, 'execute')
    union
    select u.role, t.name, t.owner from table_uses u join tables t using (name)
    where not has_table_privilege(u.role, t.oid, u.privilege)
), parts as (
    select role, starts_with(name, 'inbox') as is_inbox, array_agg(distinct name) as names,
        string_agg(distinct owner::regrole::text, ' and ') as owners
    from denied where owner <> role group by 1, 2
)
select role::regrole::text, is_inbox, names, owners, array(
    select format('alter %s owner to %s', o.object, p.role::regrole) from objects o
    where o.owner <> p.role and starts_with(o.name, 'inbox') = p.is_inbox order by o.object collate "C") as cure
from parts p order by 1, 2
