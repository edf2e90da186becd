-- Stores the growing gaps of the tables $2 for the relay $1. The caller has locked the relay's row.
select postrider.store_gaps($1, postrider.recorded_gaps($1) || coalesce(jsonb_agg(g), '[]'))
from postrider.relay r, jsonb_each(r.coverage -> 'tables') e,
  jsonb_array_elements(postrider.unread_gaps(e.key, e.value, (e.value ->> 'unread_from')::bigint)) g
where r.slot = $1 and e.key = any ($2::text[])
