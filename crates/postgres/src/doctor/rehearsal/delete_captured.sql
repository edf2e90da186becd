-- Deletes the events of the polling relay $1.
-- Schema: 5 and later
delete from postrider.captured where slot = $1
