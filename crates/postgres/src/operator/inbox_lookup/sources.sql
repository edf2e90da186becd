-- Lists the sources of the rows of the consumer $1, with one look-up in the primary key for each.
with recursive sources (name) as (
    (select source from postrider.inbox where consumer = $1 order by consumer, source limit 1)
    union all
    select following.source from sources, lateral (
        select source from postrider.inbox where consumer = $1 and source > name
        order by consumer, source limit 1) following)
select name from sources
