-- Describes the column $3 of each table with a schema in $1 and a name in $2, if it is a timestamp without a time zone and has a
-- default. Its type cannot be changed if it is inherited or part of a partition key, or if a view, a policy, a trigger or a
-- generated column uses it.
select t.schema, t.name, pg_get_expr(d.adbin, 0) as expression,
  a.attinhcount > 0 or exists (
    select from pg_partitioned_table p join pg_attribute k on k.attrelid = p.partrelid and k.attname = a.attname
    where pg_partition_root(p.partrelid) = c.oid and (k.attnum = any (p.partattrs) or p.partexprs is not null))
  or exists (
    select from pg_depend v
    where v.refclassid = 'pg_class'::regclass and v.refobjid = c.oid and v.refobjsubid = a.attnum and v.objid <> d.oid
      and (v.objid = c.oid or v.classid <> all ('{pg_class, pg_constraint, pg_statistic_ext}'::regclass[]))) as has_fixed_type
from unnest($1::text[], $2::text[]) t (schema, name)
join pg_namespace n on n.nspname = t.schema
join pg_class c on c.relnamespace = n.oid and c.relname = t.name
join pg_attribute a on a.attrelid = c.oid and a.attname = $3::text and a.attgenerated = ''
join pg_type y on y.oid = a.atttypid and 'timestamp'::regtype in (y.oid, y.typbasetype)
join pg_attrdef d on d.adrelid = c.oid and d.adnum = a.attnum
order by 1, 2
