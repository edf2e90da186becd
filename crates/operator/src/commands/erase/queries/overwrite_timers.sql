-- Gives a random key to the timers whose last event has one of the ids $1, and counts them. Operators may not delete from this
-- table. The relay deletes the rows later, as it does those of cancelled timers.
--
-- A pending event is also cancelled, because the application can no longer do that by the timer's name. This matters if the event
-- was written during the erasure, or if its relay is too old to follow erasures.
with chosen as materialized (
  select key, case when due_at > now() then outbox_id end as pending_id from postrider.timer
  where coalesce(outbox_id, previous_id)::text = any ($1::text[]) for update),
overwritten as (
  update postrider.timer t set key = uuid_send(gen_random_uuid()), outbox_id = null, due_at = null, previous_id = null
  from chosen c where t.key = c.key returning c.pending_id)
select count(*) as timers, count(postrider.cancel(pending_id)) filter (where pending_id is not null) as cancelled from overwritten
