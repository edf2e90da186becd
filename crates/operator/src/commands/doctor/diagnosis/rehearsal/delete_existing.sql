-- Deletes the rows of a backfill for the slot $1.
delete from postrider.existing where slot = $1
