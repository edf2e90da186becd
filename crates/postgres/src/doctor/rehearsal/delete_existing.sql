-- Deletes the rows of a backfill for the slot $1.
-- Schema: 2 and later
delete from postrider.existing where slot = $1
