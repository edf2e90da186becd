-- Reads the life cycles of the relay $1, and what else their transitions depend on. The keys are those of record::Record.
select jsonb_build_object('entries', coalesce(coverage -> 'tables', '{}'), 'mapping', coverage -> 'mapping',
  'read', jsonb_path_query_array(coverage, '$.relations.*.table'),
  'with_gap', jsonb_path_query_array(coalesce(gap_details, '[]'), '$[*].table'))::text as record
from postrider.relay where slot = $1 and coverage is not null
