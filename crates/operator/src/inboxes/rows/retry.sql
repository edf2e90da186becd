-- Resets the attempts of the message $3 from the source $2 for the consumer $1, if it has failed or its lease has expired.
update postrider.inbox set status = 'received', attempts = 0, lease_until = null
where consumer = $1 and source = $2 and message_id = $3
    and (status = 'failed' or status = 'processing' and lease_until <= clock_timestamp())
returning 1
