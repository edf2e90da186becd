-- Deletes the events of the polling relay $1.
delete from postrider.captured where slot = $1
