-- Does the same as ../slot/delete_events.sql for the relay $1, on a schema without the column further.
-- Schema: 0 to 1
with kept as (
  update postrider.quarantine q set body = null, headers = '{}', outbox_row = null, correlation_id = null
  where q.slot = $1 and not exists (select from postrider.relay where slot = $1)
    and not exists (select from pg_replication_slots where slot_name = $1 and database = current_database())
    and (q.state in ('discarded', 'cancelled') and not q.headers::text like '%"postrider_replay"%')),
deleted as (
  delete from postrider.quarantine q
  where q.slot = $1 and not exists (select from postrider.relay where slot = $1)
    and not exists (select from pg_replication_slots where slot_name = $1 and database = current_database())
    and not (q.state in ('discarded', 'cancelled') and not q.headers::text like '%"postrider_replay"%')
  returning state)
select count(*) filter (where state in ('parked', 'released')) as quarantined,
  count(*) filter (where state = 'waiting') as waiting, count(*) filter (where state = 'scheduled') as scheduled
from deleted
