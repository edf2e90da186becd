-- Reads up to $8 selected messages in the order of their arrival. Unless it is null, $7 says whether they are stopped.
-- The selection is the consumer $1, the source $2, the message id $3, the aggregates $4, and the numbers from $5 to $6.
select d.number, d.consumer, d.queue, d.source, d.message_id, d.aggregate, d.seq, d.state, d.reason, d.attempts,
    d.last_error, d.bytes, d.key is not null as can_be_retried,
    to_char(d.deferred_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as deferred_at,
    to_char(d.failing_since at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as failing_since,
    case when d.state = 'retrying' then
        to_char(d.due_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') end as due_at,
    -- A blocked message is the first of its aggregate if somebody has deleted the head with DELETE.
    d.state = 'blocked' and d.number <> (
        select f.number from postrider.inbox_deferred f where f.key = d.key order by f.rank, f.number limit 1
    ) as is_follower
from postrider.inbox_deferred d
where ($1::text is null or d.consumer = $1) and ($2::text is null or d.source = $2) and ($3::text is null or d.message_id = $3)
    and (cardinality($4::text[]) = 0 or d.aggregate = any ($4)
        and hashtextextended(d.aggregate, 0) = any (array(select hashtextextended(unnest($4), 0))))
    and d.number between $5 and $6
    and ($7::boolean is null or (d.state = 'stopped') = $7)
order by d.number
limit $8
