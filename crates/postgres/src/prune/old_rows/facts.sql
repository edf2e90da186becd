-- Reads what determines how the table $2 in the schema $1 is pruned. $3 is its timestamp column, and $4 is the retention
-- period in seconds. $5 is null, or the time from which all rows are kept, in microseconds since the Unix epoch.
select c.relkind = 'p' as is_partitioned,
  (select format_type(coalesce(nullif(t.typbasetype, 0), t.oid), null) from pg_type t where t.oid = a.atttypid) as time_type,
  exists (select from pg_index i join pg_class x on x.oid = i.indexrelid join pg_am m on m.oid = x.relam
    where i.indrelid = c.oid and i.indkey[0] = a.attnum and i.indisvalid and i.indpred is null
      and m.amname in ('btree', 'brin')) as is_indexed,
  cutoff::text as cutoff, (extract(epoch from cutoff) * 1000000)::bigint as cutoff_us,
  exists (select from pg_proc where proname = 'ended_below' and pronamespace = to_regnamespace('postrider')) as keeps_history,
  current_setting('track_commit_timestamp') = 'on' as tracks_commits,
  c.relkind = 'p' and n.nspname = 'postrider' and c.relname = 'outbox' and exists (select from pg_proc f
    where f.pronamespace = n.oid and f.proname = 'drop_outbox_partition') as daily_partitions,
  coalesce((select partdefid from pg_partitioned_table where partrelid = c.oid), 0) as default_partition
from pg_class c join pg_namespace n on n.oid = c.relnamespace
cross join least(now() - $4::text::bigint * interval '1 second',
  timestamptz 'epoch' + $5::text::bigint * interval '1 microsecond') cutoff
left join pg_attribute a on a.attrelid = c.oid and a.attname = $3 and a.attnum > 0 and not a.attisdropped
where n.nspname = $1 and c.relname = $2 and c.relkind in ('r', 'p')
