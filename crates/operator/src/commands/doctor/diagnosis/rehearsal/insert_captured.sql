-- Inserts an empty event for the polling relay $1, without taking a number from the sequence.
insert into postrider.captured (slot, seq, outbox, columns, cells) overriding system value values ($1, 1, 0, '()', '()')
