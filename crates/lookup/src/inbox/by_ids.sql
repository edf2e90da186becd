-- Reads the rows of the consumer $1 that have one of the message ids $2 and one of the sources $3. A row with the note $4
-- stands for any content. Only `discard --remember` inserts a discarded row without an attempt or an error.
select i.message_id, i.status, (date_part('epoch', i.completed_at) * 1000000)::bigint as completed_us,
    case when i.last_error is distinct from $4 then i.content_sha256 end as sha256,
    (i.outcome = 'discarded' and i.attempts = 0 and i.last_error is null) is not true as is_received
from unnest($3::text[]) sources (name), unnest($2::text[]) given (id), lateral (
    select * from postrider.inbox where consumer = $1 and source = name and message_id = id limit 1) i
