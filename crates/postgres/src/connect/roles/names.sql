-- Chooses this database's name for each of the standard roles $1. The files in sql/ make the same choice. It needs no privileges.
--
-- A role that has USAGE on the schema is kept. Otherwise the first name is taken that no other database uses. "private" is the
-- role to which a shared one's privileges can be moved.
with here as (
    select oid, regexp_replace(lower(datname), '[^a-z0-9]', '_', 'g') as suffix,
        current_setting('postrider.shared_roles', true) is not distinct from 'on' as is_sharing_allowed
    from pg_database where datname = current_database()
), grantees as (
    select rolname::text from pg_namespace, aclexplode(nspacl) join pg_roles r on r.oid = grantee
    where nspname = 'postrider' and privilege_type = 'USAGE'
), candidates as (
    select standard, c.*, exists (
        select from pg_shdepend join pg_roles r on r.oid = refobjid
        where refclassid = 'pg_authid'::regclass and rolname = name and dbid not in (0, here.oid)) as is_used
    from here, unnest($1::text[]) standard, lateral (
        select rolname, 1, true from grantees where rolname ~ concat('^', standard, '_of_[a-z0-9_]+$')
        union all values
            (standard, 2, is_sharing_allowed or standard in (table grantees)),
            (concat(standard, '_of_', left(suffix, 41)), 3, false),
            (concat(standard, '_of_', left(suffix, 30), '_', here.oid), 4, true)) c (name, rank, may_share))
select standard, (select is_sharing_allowed from here),
    (array_agg(name order by rank, is_used, name) filter (where may_share or not is_used))[1] as name,
    (array_agg(name order by is_used, rank, name) filter (where name <> standard))[1] as private
from candidates group by standard
