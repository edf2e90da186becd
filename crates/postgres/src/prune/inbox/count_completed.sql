-- Counts the completed rows that are older than $2, for the consumer $1 or, if that is null, for all.
with recursive consumers (name) as (
    select coalesce($1, (
        select consumer from postrider.inbox where status = 'completed' order by consumer, completed_at limit 1))
    union all
    select (select consumer from postrider.inbox where status = 'completed' and consumer > name order by consumer, completed_at limit 1)
    from consumers where name is not null and $1 is null),
horizons as materialized (select name, postrider.inbox_horizon(name, $2::interval) as horizon from consumers where name is not null)
select coalesce(sum((
    select count(*) from (
        select from postrider.inbox where consumer = name and status = 'completed' and completed_at < horizon
        order by completed_at offset 0) old)), 0)::bigint as rows
from horizons
