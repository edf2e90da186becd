-- Reads the identity and the brokers of the relay $1. A schema before version 18 lacks those columns.
select jsonb_build_object('id', j -> 'identity', 'brokers', coalesce(nullif(j -> 'brokers', 'null'), '[]'),
  'is_recordable', j ? 'brokers')::text as identity
from postrider.relay r, lateral (select to_jsonb(r) offset 0) record (j)
where r.slot = $1
