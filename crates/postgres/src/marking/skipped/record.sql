-- Adds a skipped range to the record of the relay $1. It covers the table $2, from the transaction $3 to the transaction
-- $4 and the time $5. The key "empty" says that no table has a row. $6 is false if nobody has given the rows up, and true if
-- an operator has given up all rows of all tables. $7 says that the range is a dismissed gap.
update postrider.relay set skipped = coalesce(skipped, '[]') || (jsonb_build_object('relation', $2::bigint,
  'from', coalesce($3::bigint, confirmed_xid::text::bigint, 0),
  'to', coalesce($4::bigint, pg_current_xact_id()::text::bigint),
  'given_up', $6::boolean,
  'at', coalesce($5::timestamptz, clock_timestamp()),
  'cluster', (select system_identifier::text from pg_control_system()),
  'tables', (select jsonb_agg(distinct value -> 'table') from jsonb_each(coverage -> 'relations')),
  'empty', (select every(pg_relation_size(t::oid) = 0) from jsonb_object_keys(coverage -> 'relations') t))
  || case when $7::boolean and gap_from is null and confirmed_at is not null
    then jsonb_build_object('settled_before', least($5::timestamptz, confirmed_at)) else '{}' end)
where slot = $1
