-- Returns a row if the relay $1 polls.
-- Schema: 5 and later
select from postrider.relay where slot = $1 and source = 'polling'
