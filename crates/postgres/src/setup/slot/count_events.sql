-- Counts the events that the relay $1 has stored and not sent.
select count(*) filter (where state in ('parked', 'released')) as quarantined,
  count(*) filter (where state = 'waiting') as waiting, count(*) filter (where state = 'scheduled') as scheduled
from postrider.quarantine where slot = $1
