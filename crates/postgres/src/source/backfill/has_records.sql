-- Returns a row if the slot $1 has a quarantine row in any state.
select from postrider.quarantine where slot = $1 limit 1
