-- Reads the $3 oldest rows of the consumer $1, or of all if that is null. Completed rows are included if $2 is true. No
-- index orders those by their receipt, so it takes the ones that were completed first.
with recursive consumers (name) as (
    select coalesce($1, (
        select consumer from postrider.inbox where status = 'completed' order by consumer, completed_at limit 1))
    union all
    select (select consumer from postrider.inbox where status = 'completed' and consumer > name order by consumer, completed_at limit 1)
    from consumers where name is not null and $1 is null),
-- A sample from each consumer bounds the completion time, so that the limit is not read once for every consumer.
bound as materialized (
    select coalesce((
        select sample.completed_at from consumers, lateral (
            select completed_at from postrider.inbox where consumer = name and status = 'completed'
            order by completed_at limit 2 * $3::bigint / (select greatest(count(name), 1) from consumers) + 1) sample
        order by 1 offset greatest($3 - 1, 0) limit 1), 'infinity') as latest)
select i.consumer, i.source, i.message_id, i.attempts, i.lease_owner,
    -- The application can store texts of any length.
    case when length(i.outcome) > 1024 then left(i.outcome, 1024) || '...' else i.outcome end as outcome,
    case when length(i.last_error) > 1024 then left(i.last_error, 1024) || '...' else i.last_error end as last_error,
    case when i.status = 'processing' and i.lease_until <= clock_timestamp() then 'reconcile' else i.status end as status,
    to_char(i.received_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as received_at,
    to_char(i.completed_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as completed_at
from (
    (select * from postrider.inbox where status <> 'completed' and ($1 is null or consumer = $1) order by received_at limit $3)
    union all
    (select earliest.* from consumers, lateral (
        select * from postrider.inbox where consumer = name and status = 'completed' and completed_at <= (select latest from bound)
        order by completed_at limit $3) earliest
    where $2 order by earliest.completed_at limit $3)) i
order by i.received_at
limit $3
