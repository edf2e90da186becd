-- Announces to the relay $1 those of the tables $2 that are in $3 or were announced before. $4 is the hash of their mapping.
-- Schema: 5 and later
with wanted as (
  select coalesce(jsonb_object_agg(name, $4::text), '{}') as added from postrider.relay r, unnest($2::text[]) name
  where r.slot = $1::text and (name = any ($3::text[]) or r.coverage -> 'added' ? name))
update postrider.relay r set coverage = jsonb_set(r.coverage, '{added}', wanted.added) from wanted
where r.slot = $1::text and r.coverage is not null and coalesce(r.coverage -> 'added', '{}') <> wanted.added
