-- Compares the tables of each recorded relay with the configured tables $1. A table is recognized by its name, by its OID after
-- a rename, and as a partition or a parent of a configured one. This needs no privilege on the tables, and locks none.
with configured as materialized (
  select t.name, c.oid, array(select relid::oid from pg_partition_ancestors(c.oid)) || c.oid as ancestors
  from unnest($1::text[]) t (name) left join lateral (
    select c.oid from pg_class c
    where c.relnamespace = (select oid from pg_namespace where nspname = (parse_ident(t.name))[1]::name)
      and c.relname = (parse_ident(t.name))[2]::name limit 1) c on true),
relays as materialized (
  select r.slot, p.oid as publication_oid, p.pubname::text as publication, p.puballtables is true as publishes_all,
    j #> '{coverage,relations}' as relations, j #> '{coverage,tables}' as life_cycles,
    (j ->> 'source' = 'polling') is true as polls,
    j #>> '{coverage,cluster}' = (select system_identifier::text from pg_control_system())
      and (j #>> '{coverage,home}' = r.tableoid::text) is not false as has_valid_oids
  from postrider.relay r cross join to_jsonb(r) j left join pg_publication p on p.pubname = r.publication),
sources (slot, recorded_name, relation, is_read) as (
  select r.slot, e.value ->> 'table', coalesce((select c.oid from configured c where r.has_valid_oids and c.oid = e.key::oid limit 1), (
      select c.oid from pg_class c
      where c.relnamespace = (select oid from pg_namespace where nspname = (parse_ident(e.value ->> 'table'))[1]::name)
        and c.relkind in ('r', 'p') and c.relname = (parse_ident(e.value ->> 'table'))[2]::name),
    case when r.has_valid_oids then e.key::oid end), not r.polls
  from relays r, jsonb_each(r.relations) e where e.value ->> 'root' = e.key
  union all
  -- A polling relay sends the rows of every table that has its trigger, whatever its record says.
  select r.slot, null, t.tgrelid, true
  from pg_proc p join pg_depend d on d.refclassid = p.tableoid and d.refobjid = p.oid and d.classid = 'pg_trigger'::regclass
  join pg_trigger t on t.oid = d.objid and t.tgparentid = 0
  join relays r on r.polls and r.slot = split_part(encode(t.tgargs, 'escape'), chr(92), 1)
  where p.proname = 'capture' and p.pronamespace = to_regnamespace('postrider')
  union all
  -- A relay that has not recorded its tables may read any table of its publication.
  select r.slot, null, m.prrelid, true
  from relays r join pg_publication_rel m on m.prpubid = r.publication_oid where r.relations is null),
tables as materialized (
  select s.*, (select oid::regclass::text from pg_class where oid = s.relation) as name,
    array(select relid::oid from pg_partition_ancestors(s.relation)) as ancestors
  from sources s where (s.relation = to_regclass('postrider.command')) is not true),
-- A relay that reads a parent of a configured table also reads the other partitions below that parent.
siblings as materialized (
  select distinct t.slot, i.inhrelid::regclass::text as name
  from tables t join configured c on t.relation = any (c.ancestors) and t.relation <> c.oid
  join pg_inherits i on i.inhparent = any (c.ancestors[2:array_position(c.ancestors, t.relation)])
  where not exists (select from configured o
    where i.inhrelid = any (o.ancestors) or o.oid <> c.oid and o.oid = any (c.ancestors)))
select r.slot, r.publication, r.publishes_all, r.polls, count(t.slot) > 0 as has_tables,
  exists (select from pg_replication_slots s where s.slot_name = r.slot and s.active) as has_active_slot,
  coalesce(array_agg(distinct c.name) filter (where c.name is not null), '{}') as listed,
  coalesce(array_agg(distinct t.name) filter (where c.name is null and t.is_read and t.name is not null), '{}')
    || array(select s.name from siblings s where s.slot = r.slot order by 1) as unlisted,
  -- Of those, the tables that init has not removed, and in addition those that it has added and that the relay does not read.
  array(select distinct name from unnest(
    array_agg(t.name) filter (where c.name is null and t.is_read and t.name is not null
      and (r.life_cycles -> coalesce(t.recorded_name, t.name) ->> 'state' = 'removed') is not true)
    || array(select s.name from siblings s where s.slot = r.slot)
    || array(select e.key from jsonb_each(r.life_cycles) e
      where e.value ->> 'state' <> 'removed' and e.value ? 'unread_from' and e.key <> all ($1::text[])
        and exists (select from pg_class x where x.oid = (e.value ->> 'root')::oid
          and not exists (select from configured o where o.oid = x.oid)))) name order by 1) as omitted,
  exists (select from pg_publication_rel m join configured c on c.oid = m.prrelid where m.prpubid = r.publication_oid)
    as publishes_configured,
  exists (select from configured where oid is not null) as configured_exists
from relays r left join tables t on t.slot = r.slot
left join configured c on c.name = t.recorded_name or t.relation = any (c.ancestors) or c.oid = any (t.ancestors)
group by r.slot, r.publication, r.publication_oid, r.publishes_all, r.polls, r.life_cycles order by r.slot
