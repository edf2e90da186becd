-- Deletes the message $3 from the source $2 for the consumer $1, unless it is completed or has an active lease.
delete from postrider.inbox
where consumer = $1 and source = $2 and message_id = $3
    and (status in ('received', 'failed') or status = 'processing' and lease_until <= clock_timestamp())
returning 1
