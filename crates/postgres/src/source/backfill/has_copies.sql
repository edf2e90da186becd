-- Returns a row if a backfill of the slot $1 has started and has not been finished.
select from postrider.existing where slot = $1 limit 1
