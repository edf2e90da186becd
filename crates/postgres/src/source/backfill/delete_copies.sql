-- Deletes the rows that a backfill has copied for the slot $1.
-- Schema: 2 and later
delete from postrider.existing where slot = $1
