-- Returns a row if the record of the slot $1 was written to a table with another OID.
select from postrider.relay r where slot = $1 and to_jsonb(r) #>> '{coverage,home}' <> tableoid::text
