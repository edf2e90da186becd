-- For each request of the transaction that began at $1, counts the stored events that it has erased before their delivery: those
-- that stay discarded, and those that the broker has confirmed after all.
select c.id, stored.discarded, stored.delivered, r.decisions_seen::text as seen
from postrider.command c
left join postrider.relay r on r.slot = c.argument ->> 'slot'
cross join lateral (
  select count(*) filter (where q.state = 'discarded') as discarded, count(*) filter (where q.state = 'delivered') as delivered
  from jsonb_array_elements_text(c.argument -> 'positions') p, lateral (
    select state, command_id from postrider.quarantine
    where slot = c.argument ->> 'slot' and commit_lsn = substring(p from '^(.*)/')::pg_lsn and index = split_part(p, '/', 3)::bigint
    offset 0) q
  where q.command_id = c.id) stored
where c.requested_at = $1::timestamptz and c.verb = 'discard'
