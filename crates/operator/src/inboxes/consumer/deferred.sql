-- Lists the deferred messages of the consumer $1 from the source $2 that have one of the ids $3 or of the aggregates $4. That
-- includes the copies from a second queue, which have a source of their own.
select number from (
    select d.* from unnest($3::text[]) given (id), lateral (
        select number, consumer, source, queue, key, rank from postrider.inbox_deferred where message_id = id offset 0) d
    union
    select d.* from unnest($4::text[]) given (name), lateral (
        select number, consumer, source, queue, key, rank from postrider.inbox_deferred
        where hashtextextended(aggregate, 0) = hashtextextended(name, 0) and aggregate = name offset 0) d) selected
where consumer = $1 and source in ($2, $2 || '@' || queue)
order by key, rank desc, number desc
