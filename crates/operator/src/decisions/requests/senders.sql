-- Lists the requests of the transaction that began at $1 that have stopped an event which a relay may have loaded, if that
-- relay's session is still active. A session that has replaced its walsender holds the advisory lock of replace_walsender.rs.
-- In schema version 14, a request without "applied" names a starting relay, which has loaded nothing.
select r.slot, c.id, r.decisions_seen::text as seen
from postrider.command c join postrider.relay r on r.slot = c.argument ->> 'slot'
where c.requested_at = $1::timestamptz and c.verb in ('park', 'discard') and c.argument ? 'applied'
  and (c.argument ->> 'sender' = postrider.active_session(r.slot) or c.argument ? 'sender' and exists (
    select from pg_locks l join pg_database d on d.oid = l.database and d.datname = current_database()
    where l.locktype = 'advisory' and (l.classid, l.objid, l.objsubid) = (1886548839, hashtext(r.slot)::oid, 2)))
order by r.slot
