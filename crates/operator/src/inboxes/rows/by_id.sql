-- Reads up to $5 rows with the message id $3. No index starts with the id, so it is looked up for each consumer and source,
-- unless $1 names the consumer or $2 the source. Completed rows are included if $4 is true.
with recursive places (at_consumer, at_source) as (
    (select consumer, source from postrider.inbox where (consumer, source) >= (coalesce($1, ''), coalesce($2, ''))
    order by consumer, source limit 1)
    union all
    select following.* from places, lateral (
        select consumer, source from postrider.inbox where (consumer, source) > (at_consumer, at_source)
        order by consumer, source limit 1) following
    where $1 is null or (at_consumer = $1 and $2 is null))
select i.consumer, i.source, i.message_id, i.attempts, i.lease_owner, i.outcome, i.last_error,
    case when i.status = 'processing' and i.lease_until <= clock_timestamp() then 'reconcile' else i.status end as status,
    to_char(i.received_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as received_at,
    to_char(i.completed_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as completed_at,
    to_char(i.lease_until at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as lease_until,
    encode(i.content_sha256, 'hex') as content_sha256, i.fence
from places, lateral (
    select * from postrider.inbox where consumer = at_consumer and source = at_source and message_id = $3 limit 1) i
where ($1 is null or i.consumer = $1) and ($2 is null or i.source = $2) and ($4 or i.status <> 'completed')
order by i.received_at
limit $5
