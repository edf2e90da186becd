-- Gives a random key to the timers whose last event has one of the ids $1, and counts them. Operators may not delete from this
-- table. The relay deletes the rows later, as it does those of cancelled timers.
-- Schema: 8 and later
with overwritten as (
  update postrider.timer set key = uuid_send(gen_random_uuid()), outbox_id = null, due_at = null, previous_id = null
  where coalesce(outbox_id, previous_id)::text = any ($1::text[])
  returning 1)
select count(*) as timers from overwritten
