-- Returns a row if the event of slot $1 at ($2, $3) has another message. If $14 is true, only the exchange is compared.
select from postrider.quarantine
where slot = $1 and commit_lsn = $2 and index = $3 and (exchange is distinct from $4 or not $14 and
    (routing_key, message_id, event_type, correlation_id, content_type, timestamp_s, headers::text, further::text, body)
    is distinct from ($5, $6, $7, $8, $9, $10, $11, $12, $13))
