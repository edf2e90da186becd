-- Describes each of the tables $2 as the relay $1 sees it. The keys are those of life_cycle::Facts.
with relay as materialized (
  select coverage -> 'relations' as relations, jsonb_path_query_array(coverage, '$.relations.*.table') as names,
    jsonb_path_query_array(coverage, '$.former[*].table') as former
  from postrider.relay where slot = $1)
select coalesce(jsonb_object_agg(name, jsonb_build_object('root', root::bigint, 'is_read', is_read,
  'may_have_events', former ? name, 'is_written', case when is_read then false else postrider.was_written(root) end,
  'now', pg_snapshot_xmin(pg_current_snapshot())::text::bigint)), '{}')::text as facts
from relay, unnest($2::text[]) name, postrider.find_table(name) root,
  coalesce(names ? name or relations ? root::text, false) is_read
