-- Returns the copied rows of the slot $1 whose numbers are above $2 and at most $3. If $4 is true, the rows that describe
-- the tables come first.
select outbox, types, cells from postrider.existing
where slot = $1 and (number > $2 and number <= $3 or $4 and number <= 0)
order by number
