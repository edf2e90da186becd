-- Describes the columns of the table $2 in the schema $1, if it is partitioned. A column that a partition key uses, at any level
-- and also in an expression, has an internal dependency on its table. unset_values has the values of a time or a boolean that is
-- not set yet, and is null if a new row has it set.
select a.attname::text as name, base.type_id,
  a.attname in (
    select k.attname from pg_partition_tree(c.oid) tree
    join pg_depend p on p.classid = 'pg_class'::regclass and p.objid = tree.relid and p.refobjid = tree.relid and p.deptype = 'i'
    join pg_attribute k on k.attrelid = tree.relid and k.attnum = p.objsubid
    where not tree.isleaf) as is_partition_key,
  case when base.type_id <> 'boolean'::regtype then case when not a.attnotnull and initial.value ~ '^NULL' then array['null'] end
    when initial.value ~ '^(NULL|false)' then case when a.attnotnull then array['false'] else array['false', 'null'] end
  end as unset_values
from pg_class c
join pg_namespace n on n.oid = c.relnamespace
join pg_attribute a on a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = ''
join pg_type t on t.oid = a.atttypid
left join pg_attrdef d on d.adrelid = c.oid and d.adnum = a.attnum,
  lateral (select coalesce(nullif(t.typbasetype, 0), t.oid)) base (type_id),
  lateral (select coalesce(pg_get_expr(d.adbin, 0), t.typdefault, 'NULL')) initial (value)
where n.nspname = $1::text and c.relname = $2::text and c.relkind = 'p'
