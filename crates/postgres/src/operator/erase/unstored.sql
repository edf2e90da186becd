-- Makes each relay drop the unstored events with the ids $1 or the aggregates $2. The relays in $3 read other tables, and
-- get the ids $4 instead. The relays are locked in the order of their names, as in postrider.erase.
-- Schema: 9 and later
select slot, postrider.erase_unstored(slot, ids, $2::bytea[]) as is_followed, now() as at
from (
  select slot, case when slot = any ($3::text[]) then $4::text[] else $1::text[] end as ids
  from postrider.relay order by slot) r
where cardinality(ids) + cardinality($2) > 0
