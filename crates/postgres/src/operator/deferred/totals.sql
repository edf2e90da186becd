-- Counts the selected messages.
-- $1 consumer, $2 source, $3 message id, $4 aggregates, $5 and $6 the range of numbers
select count(*) as messages, count(*) filter (where d.state <> 'stopped') as not_stopped,
    coalesce(sum(d.bytes), 0)::bigint as bytes, coalesce(max(d.number), 0) as last_number
from postrider.inbox_deferred d
where ($1 is null or d.consumer = $1) and ($2 is null or d.source = $2) and ($3 is null or d.message_id = $3)
    and (cardinality($4) = 0 or d.aggregate = any ($4)
        and hashtextextended(d.aggregate, 0) = any (array(select hashtextextended(unnest($4), 0))))
    and d.number between $5 and $6
