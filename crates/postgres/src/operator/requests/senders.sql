-- Lists the relays that may still be sending an event that was stopped by a request from the transaction that began at $1.
-- Schema: 9 and later
select distinct r.slot
from postrider.command c join postrider.relay r on r.slot = c.argument ->> 'slot'
where c.requested_at = $1::timestamptz and c.verb in ('park', 'discard')
  and c.argument ->> 'sender' = postrider.active_session(r.slot)
  and (c.argument ? 'applied' and c.id <= (r.decisions_seen ->> 'id')::bigint
    and not r.decisions_seen -> 'unsettled' @> to_jsonb(c.id)) is not true
