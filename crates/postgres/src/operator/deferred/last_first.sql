-- Reads the selected messages that are in the order of an aggregate, starting with the last of each aggregate.
-- $1 consumer, $2 source, $3 message id, $4 aggregates, $5 and $6 the range of numbers,
-- $7 to $9 the key, rank and number of the previous row, $10 limit
select d.number, d.message_id, d.aggregate, d.key::text as key_text, d.rank
from postrider.inbox_deferred d
where ($1 is null or d.consumer = $1) and ($2 is null or d.source = $2) and ($3 is null or d.message_id = $3)
    and (cardinality($4) = 0 or d.aggregate = any ($4)
        and hashtextextended(d.aggregate, 0) = any (array(select hashtextextended(unnest($4), 0))))
    and d.number between $5 and $6
    and d.key is not null and ($7 is null or (d.key, d.rank, d.number) < ($7::uuid, $8, $9))
order by d.key desc, d.rank desc, d.number desc
limit $10
