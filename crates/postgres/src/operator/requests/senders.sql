-- Lists the requests of the transaction that began at $1 that have stopped an event which a relay may have loaded, if that
-- relay's session is still active.
-- Schema: 9 and later
select r.slot, c.id, c.argument ? 'applied' as is_applied, r.decisions_seen::text as seen
from postrider.command c join postrider.relay r on r.slot = c.argument ->> 'slot'
where c.requested_at = $1::timestamptz and c.verb in ('park', 'discard')
  and c.argument ->> 'sender' = postrider.active_session(r.slot)
order by r.slot
