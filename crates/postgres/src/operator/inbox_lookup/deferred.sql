-- Returns those of the message ids $2 that the consumer $1 has deferred. `offset 0` makes the planner use the index on the id.
-- Schema: 9 and later
select d.message_id
from unnest($2::text[]) given (id), lateral (
    select consumer, message_id from postrider.inbox_deferred where message_id = id offset 0) d
where d.consumer = $1
