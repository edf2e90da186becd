-- Counts the selected messages.
-- The selection is the consumer $1, the source $2, the message id $3, the aggregates $4, and the numbers from $5 to $6.
select count(*) as messages, count(*) filter (where d.state <> 'stopped') as not_stopped,
    coalesce(sum(d.bytes), 0)::bigint as bytes, coalesce(max(d.number), 0) as last_number
from postrider.inbox_deferred d
where ($1::text is null or d.consumer = $1) and ($2::text is null or d.source = $2) and ($3::text is null or d.message_id = $3)
    and (cardinality($4::text[]) = 0 or d.aggregate = any ($4)
        and hashtextextended(d.aggregate, 0) = any (array(select hashtextextended(unnest($4), 0))))
    and d.number between $5 and $6
