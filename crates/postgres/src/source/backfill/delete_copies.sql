-- Deletes the rows that a backfill has copied for the slot $1.
delete from postrider.existing where slot = $1
