-- Counts the undelivered events that the transaction that began at $1 has erased: the stored ones that stay discarded, and
-- those that the broker has confirmed after all. The relay reports the number of the confirmed events that have no row.
-- Schema: 9 and later
select coalesce(sum(stored.discarded), 0)::bigint as discarded,
  coalesce(sum(stored.delivered + coalesce((r.decisions_seen #>> array['delivered', c.id::text])::bigint, 0)), 0)::bigint as delivered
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
