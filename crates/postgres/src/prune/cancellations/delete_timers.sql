-- Deletes the timers that were written before the transaction $1, are due or cancelled, and have no pending event. It
-- examines the locations from $2 up to but excluding $3. "offset 0" makes the planner use the quarantine's index even if
-- its statistics say that the table is empty.
delete from postrider.timer where ctid = any (array(
  select c.ctid from postrider.timer c
  where c.ctid >= $2::tid and c.ctid < $3::tid
    and (select pg_snapshot_xmax(pg_current_snapshot())::text::bigint)
      - (((select pg_snapshot_xmax(pg_current_snapshot())::text::bigint) - c.xmin::text::bigint) & 4294967295) < $1::bigint
    and (c.due_at > now()) is not true
    and not exists (select from (select state from postrider.quarantine where outbox_id = c.outbox_id::text offset 0) q
      where q.state = 'scheduled')
  for update of c skip locked))
