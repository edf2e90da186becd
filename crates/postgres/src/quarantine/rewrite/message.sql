-- Replaces the message of the undelivered event of slot $1 at ($2, $3).
update postrider.quarantine
set exchange = $4, routing_key = $5, message_id = $6, event_type = $7, correlation_id = $8, content_type = $9,
    timestamp_s = $10, headers = $11::json, further = $12::json, body = $13
where slot = $1 and commit_lsn = $2 and index = $3 and state in ('parked', 'released', 'scheduled')
returning 1
