-- Makes each of the relays $3 drop the unstored events with the ids $1 or the aggregates $2. The relays are locked in the order
-- of their names, as in postrider.erase.
select slot, postrider.erase_unstored(slot, $1::text[], $2::bytea[]) as is_followed, now() as at
from (select slot from postrider.relay where slot = any ($3::text[]) order by slot) r
