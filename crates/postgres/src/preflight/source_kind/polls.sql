-- Returns a row if the relay $1 polls.
select from postrider.relay where slot = $1 and source = 'polling'
