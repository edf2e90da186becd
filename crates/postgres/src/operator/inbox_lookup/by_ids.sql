-- Reads the rows of the consumer $1 that have one of the message ids $2. The source comes before the id in the primary key,
-- so each id is looked up for each of the consumer's sources.
with recursive sources (name) as (
    (select source from postrider.inbox where consumer = $1 order by consumer, source limit 1)
    union all
    select following.source from sources, lateral (
        select source from postrider.inbox where consumer = $1 and source > name
        order by consumer, source limit 1) following)
select i.message_id, i.status
from sources, unnest($2::text[]) given (id), lateral (
    select message_id, status from postrider.inbox where consumer = $1 and source = name and message_id = id limit 1) i
