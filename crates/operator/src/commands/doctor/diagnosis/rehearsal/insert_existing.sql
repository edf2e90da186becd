-- Inserts an empty row of a backfill for the slot $1.
insert into postrider.existing (slot, number, outbox, cells) values ($1, 0, 0, '{}')
