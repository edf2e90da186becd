-- Finds a transaction id below which every relay has stored all events and will not read them again. A crash resets a slot
-- to its saved state, which the server writes whenever catalog_xmin moves. $1 lists the names of the configured tables.
select coalesce(min(case
    when r.gap_from is not null or r.existing_sent < r.existing_rows
      or r.system_identifier <> (select system_identifier::text from pg_control_system()) then 0
    else least(coalesce(r.confirmed_xid::text::bigint, 0),
      case when r.source = 'wal' then coalesce(next_xid - ((next_xid - s.catalog_xmin::text::bigint) & 4294967295), 0) end)
  end), 0) as xid,
  coalesce(bool_and(r.coverage is not null and not exists (
    select from jsonb_each(r.coverage -> 'relations') e where e.value ->> 'table' <> all ($1::text[]))), false)
    as lists_all_tables,
  exists (select from pg_replication_slots where slot_type = 'physical') as has_standbys,
  has_table_privilege('postrider.quarantine', 'delete') is true as may_delete_events
from postrider.relay r left join pg_replication_slots s on s.slot_name = r.slot,
  (select pg_snapshot_xmax(pg_current_snapshot())::text::bigint) snapshot (next_xid)
