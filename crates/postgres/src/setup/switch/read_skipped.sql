-- Reads the ranges that the relay $1 has skipped. If a backfill has sent the existing rows, an empty range records that
-- none was skipped.
select coalesce(skipped,
  case when existing_rows is not null then '[{"relation": null, "from": 0, "to": 0, "empty": true}]'::jsonb end)::text as skipped
from postrider.relay where slot = $1
