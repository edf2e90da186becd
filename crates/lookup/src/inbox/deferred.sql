-- Returns those of the message ids $2 that the consumer $1 has deferred under one of the sources $3. Only a mismatch has an
-- id but no key. `offset 0` makes the planner use the index on the id.
select d.message_id, d.key is null as is_mismatch
from unnest($2::text[]) given (id), lateral (
    select consumer, source, message_id, key from postrider.inbox_deferred where message_id = id offset 0) d
where d.consumer = $1 and d.source = any ($3::text[])
