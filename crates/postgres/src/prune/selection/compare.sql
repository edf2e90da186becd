-- Returns a row if the selection $2 is not the one that the relay $1 has recorded. If it has none, its backfill did not know
-- about a status column.
-- Schema: 7 and later
select case when old is null then existing_rows is not null and new -> 'values' <> '[]'
  else not (old -> 'values' @> (new -> 'values') and old -> 'only' in ('[]', new -> 'only')) end as is_wider
from postrider.relay, jsonb_path_query_first(skipped, '$[*].selection') old, (select $2::jsonb) given (new)
where slot = $1 and old is distinct from new
