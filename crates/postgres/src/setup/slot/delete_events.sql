-- Deletes the stored events of the relay $1 if it has neither a record nor a slot, and counts the unsent ones. A row that
-- records a decision not to send its event only loses its message.
with kept as (
  update postrider.quarantine q set body = null, headers = '{}', outbox_row = null, correlation_id = null, further = null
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
