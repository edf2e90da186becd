-- Makes the consumer $1 forget the messages $3 of the source $2, which have the aggregates $4 and the sequence numbers $5.
-- A discarded message stays known. Its number is recorded again, so that the rewound aggregate gets past it.
with given as (
  select * from unnest($3::text[], $4::text[], $5::bigint[]) g (id, aggregate, seq)),
forgotten as (
  delete from postrider.inbox
  where consumer = $1 and source = $2 and message_id = any ($3) and outcome is distinct from 'discarded'),
skipped as (
  insert into postrider.inbox_discarded_seq (key, seq)
  select postrider.inbox_key($1, $2, g.aggregate, null), g.seq from given g
  join postrider.inbox i on i.consumer = $1 and i.source = $2 and i.message_id = g.id and i.outcome = 'discarded'
  where g.aggregate is not null and g.seq is not null
  on conflict do nothing)
update postrider.inbox_sequence s set last_seq = a.seq - 1
from (select aggregate, min(seq) as seq from given group by aggregate) a
where s.consumer = $1 and s.source = $2 and s.aggregate = a.aggregate and s.last_seq >= a.seq
