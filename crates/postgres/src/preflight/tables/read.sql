-- Reads the life cycles of the relay $1, and what else their transitions depend on. The keys are those of record::Record.
select jsonb_build_object('entries', coalesce(coverage -> 'tables', '{}'), 'mapping', coverage -> 'mapping',
  'settings', coverage -> 'settings', 'init_settings', coverage -> 'init_settings',
  'database', (select concat_ws('/', system_identifier, oid, (extract(epoch from pg_postmaster_start_time()) * 1000)::bigint)
    from pg_control_system(), pg_database where datname = current_database()),
  'read', jsonb_path_query_array(coverage, '$.relations.*.table'),
  'with_gap', jsonb_path_query_array(coalesce(gap_details, '[]'), '$[*].table'))::text as record
from postrider.relay where slot = $1 and coverage is not null
