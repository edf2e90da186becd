-- Gives all undelivered rows of the aggregates $2 the state $3. $1 is the slot.
update postrider.quarantine set state = $3, changed_at = now()
where slot = $1 and aggregate_key = any ($2::bytea[]) and state in ('parked', 'released') and state <> $3 and scope = 'key'
