-- Counts the parked and released rows of the slot $1, and tells whether any is released.
select
  (select count(*) from postrider.quarantine where slot = $1 and state in ('parked', 'released')) as undelivered,
  exists (select from postrider.quarantine where slot = $1 and state = 'released') as has_released
