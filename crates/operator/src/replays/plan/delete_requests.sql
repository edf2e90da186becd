-- Deletes the requests with the ids $1, in the transaction that has inserted them.
delete from postrider.command where id = any ($1::bigint[])
