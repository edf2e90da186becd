-- Reads how far the consumer $1 has come with each of the messages $3 from the source $2. One statement reads both tables, so a
-- message that moves between them is found. Only a mismatch has an id but no key.
select id, case when i.status = 'completed' then i.status else coalesce(d.state, i.status, 'stopped') end as status,
    (i.outcome = 'discarded') is true as is_discarded, mismatch.number as mismatch,
    coalesce(head.message_id, id) as failed_id, head.reason, coalesce(head.attempts, i.attempts, 0) as attempts,
    left(split_part(coalesce(head.last_error, i.last_error), chr(10), 1), 200) as error
from unnest($3::text[]) given (id)
left join lateral (select * from postrider.inbox where consumer = $1 and source = $2 and message_id = id limit 1) i on true
left join lateral (
    select key, state from (select consumer, source, key, state from postrider.inbox_deferred where message_id = id offset 0) s
    where consumer = $1 and source = $2 and key is not null limit 1) d on true
left join lateral (
    select number from (select consumer, source, key, number from postrider.inbox_deferred where message_id = id offset 0) s
    where consumer = $1 and source = $2 and key is null limit 1) mismatch on true
left join lateral (
    select message_id, reason, attempts, last_error from postrider.inbox_deferred
    where key = d.key order by rank, number limit 1) head on true
where i.status is not null or d.state is not null or mismatch.number is not null
