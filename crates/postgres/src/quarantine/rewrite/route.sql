-- Replaces the route of the undelivered event of slot $1 at ($2, $3).
update postrider.quarantine set exchange = $4, routing_key = $5
where slot = $1 and commit_lsn = $2 and index = $3 and state in ('parked', 'released', 'scheduled')
returning 1
