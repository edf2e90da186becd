-- Lists the consumers that have deferred a message with one of the ids $1 or of the aggregates $2, under any source.
select d.consumer from unnest($1::text[]) given (id), lateral (
    select consumer from postrider.inbox_deferred where message_id = id offset 0) d
union
select d.consumer from unnest($2::text[]) given (name), lateral (
    select consumer from postrider.inbox_deferred
    where hashtextextended(aggregate, 0) = hashtextextended(name, 0) and aggregate = name offset 0) d
order by 1
