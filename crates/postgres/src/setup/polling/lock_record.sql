-- Locks the record of the relay $1.
select from postrider.relay where slot = $1 for update
