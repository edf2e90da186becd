-- Deletes the record of the relay $1, so that postrider.start_polling can write a new one.
delete from postrider.relay where slot = $1
