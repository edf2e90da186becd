-- Completes the message $3 from the source $2 for the consumer $1 as discarded, unless it is completed or leased. The row has no
-- hash, so a later delivery is a duplicate whatever its body. An error text may quote the message, and is removed.
insert into postrider.inbox as i (consumer, source, message_id, status, attempts, completed_at, outcome)
select $1, $2, $3, 'completed', 0, clock_timestamp(), 'discarded' from set_config('lock_timeout', '30s', true)
on conflict (consumer, source, message_id) do update
set status = 'completed', completed_at = excluded.completed_at, outcome = 'discarded', content_sha256 = null, last_error = null
where i.status in ('received', 'failed')
