-- Returns for how long the oldest event in the slot $1 can have been waiting.
select extract(epoch from now() - greatest(created_at, confirmed_at))::float8 as seconds from postrider.relay where slot = $1
