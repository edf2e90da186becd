-- Returns the progress of the replay $2 of the slot $1, and whether it has been cancelled.
select coalesce((r.replays #>> array[$2::text, 'done'])::bigint, 0) as done,
  coalesce((r.replays #>> array[$2, 'unrouted'])::bigint, 0) as unrouted,
  exists (select from postrider.command c
    where c.id > $2::bigint and c.verb = 'cancel_replay' and c.argument ->> 'slot' = $1
      and to_jsonb($2::bigint) between c.argument -> 'from' and c.argument -> 'to') as is_cancelled
from postrider.relay r where r.slot = $1
