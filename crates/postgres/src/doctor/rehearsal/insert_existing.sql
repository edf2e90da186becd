-- Inserts an empty row of a backfill for the slot $1.
-- Schema: 2 and later
insert into postrider.existing (slot, number, outbox, cells) values ($1, 0, 0, '{}')
