-- Returns a row if the polling relay $1 has a row for its lease and position.
select from postrider.poller where slot = $1
