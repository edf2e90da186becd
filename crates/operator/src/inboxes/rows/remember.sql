-- Completes the message $3 from the source $2 for the consumer $1 as discarded, unless it is completed or has an active lease.
-- The row has no hash, so a later delivery is a duplicate whatever its body. A worker whose lease has expired loses its fence.
insert into postrider.inbox as i (consumer, source, message_id, status, attempts, completed_at, outcome)
values ($1, $2, $3, 'completed', 0, clock_timestamp(), 'discarded')
on conflict (consumer, source, message_id) do update
set status = 'completed', completed_at = excluded.completed_at, outcome = 'discarded', content_sha256 = null,
    lease_until = null, fence = i.fence + (i.status = 'processing')::integer
where i.status in ('received', 'failed') or i.status = 'processing' and i.lease_until <= clock_timestamp()
returning 1
