-- Returns the number of the table $2 among those of the polling relay $1, and assigns one if it has none.
update postrider.poller set tables = case when $2::text = any (tables) then tables else tables || $2::text end
where slot = $1 returning array_position(tables, $2::text)::text as number
