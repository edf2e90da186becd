-- Reads the rows of the consumer $1 that have one of the message ids $2 and one of the sources $3. A row of the kind 'others'
-- stands for any content.
select i.message_id, i.status, (date_part('epoch', i.completed_at) * 1000000)::bigint as completed_us,
    case when i.kind is distinct from 'others' then i.content_sha256 end as sha256,
    i.kind is distinct from 'unseen' as is_received
from unnest($3::text[]) sources (name), unnest($2::text[]) given (id), lateral (
    select message_id, status, completed_at, content_sha256,
        case when last_error = 'an operator has discarded any other message with this id' then 'others'
        when outcome = 'discarded' and attempts = 0 and last_error is null then 'unseen' end as kind
    from postrider.inbox where consumer = $1 and source = name and message_id = id limit 1) i
