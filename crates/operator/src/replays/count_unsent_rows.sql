-- Counts the events of the replay $2 of the slot $1 that are not due yet, and those that were cancelled.
select count(*) filter (where state = 'scheduled') as scheduled, count(*) filter (where state = 'cancelled') as cancelled
from postrider.quarantine where slot = $1 and replay_id = $2::bigint
