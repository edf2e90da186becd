-- Sums the server's counts of changed rows for the outbox tables with the names $1 and for Postrider's own tables.
with recursive outbox (oid) as (
  select c.oid from unnest($1::text[]) name, lateral (
    select c.oid from pg_namespace n join pg_class c on c.relnamespace = n.oid
    where n.nspname = (parse_ident(name))[1]::name and c.relname = (parse_ident(name))[2]::name limit 1) c
  union all
  select i.inhrelid from outbox o join pg_inherits i on i.inhparent = o.oid),
own as (
  select to_regclass('postrider.cancellation') as cancellation, to_regclass('postrider.timer') as timer,
    to_regclass('postrider.quarantine') as quarantine)
select o.updates as outbox_updates, o.storage,
  o.deletions + coalesce(pg_stat_get_tuples_inserted(cancellation), 0) as cancellation_changes,
  coalesce(pg_stat_get_tuples_inserted(timer) + pg_stat_get_tuples_updated(timer)
    + pg_stat_get_tuples_updated(quarantine) + pg_stat_get_tuples_deleted(quarantine), 0) as timer_changes
from own, (
  select coalesce(sum(pg_stat_get_tuples_updated(oid)), 0)::bigint as updates,
    coalesce(sum(pg_stat_get_tuples_deleted(oid)), 0)::bigint as deletions,
    coalesce(sum(pg_relation_filenode(oid)::bigint), 0)::bigint as storage
  from outbox) o
