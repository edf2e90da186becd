-- Returns the size in bytes of each copied row of the slot $1 whose number is above $2 and at most $3.
select number::bigint, (select coalesce(sum(octet_length(cell)), 0) from unnest(cells) cell) as bytes
from postrider.existing
where slot = $1 and number > $2 and number <= $3
order by number
