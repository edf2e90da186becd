-- Counts the timers whose last event has one of the ids $1.
select count(*) as timers from postrider.timer where coalesce(outbox_id, previous_id)::text = any ($1::text[])
