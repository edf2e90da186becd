-- Returns the time before which the relay $1 has delivered every row of the table $2, unless an operator has given the row up. There
-- is no such time unless some rows were given up. A range of an earlier release names no tables, and counts only if $3 is true.
select max(case when span.given_up and span.at is not null then least(span.at, r.confirmed_at) else span.settled_before end)::text as at
from postrider.relay r,
  jsonb_to_recordset(r.skipped) span (at timestamptz, empty boolean, given_up boolean, settled_before timestamptz, tables jsonb)
where r.slot = $1 and span.empty is not true and coalesce(span.tables ? $2::text, $3::boolean)
