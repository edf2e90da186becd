-- Counts all timers, and those that are due or cancelled but were not written before the transaction $1.
select count(*) as records, count(*) filter (where not (
  (select pg_snapshot_xmax(pg_current_snapshot())::text::bigint)
    - (((select pg_snapshot_xmax(pg_current_snapshot())::text::bigint) - c.xmin::text::bigint) & 4294967295) < $1::bigint
  or (c.due_at > now()) is true)) as unexamined
from postrider.timer c
