-- Reads up to $10 selected messages that are in the order of an aggregate, starting with the last of each aggregate.
-- The selection is the consumer $1, the source $2, the message id $3, the aggregates $4, and the numbers from $5 to $6.
-- $7, $8 and $9 are the key, rank and number of the previous row.
select d.number, d.message_id, d.aggregate, d.key::text as key_text, d.rank
from postrider.inbox_deferred d
where ($1::text is null or d.consumer = $1) and ($2::text is null or d.source = $2) and ($3::text is null or d.message_id = $3)
    and (cardinality($4::text[]) = 0 or d.aggregate = any ($4)
        and hashtextextended(d.aggregate, 0) = any (array(select hashtextextended(unnest($4), 0))))
    and d.number between $5 and $6
    and d.key is not null and ($7::uuid is null or (d.key, d.rank, d.number) < ($7::uuid, $8, $9))
order by d.key desc, d.rank desc, d.number desc
limit $10
