-- Stores the life cycles $2 and the hash $3 for the relay $1. Of the tables that release 0.6 has added, it keeps those in $4.
-- Schema: 5 and later
update postrider.relay set coverage = (coverage - 'added') || jsonb_strip_nulls(jsonb_build_object(
  'tables', $2::text::jsonb, 'mapping', $3::text,
  'added', (select jsonb_object_agg(key, value) from jsonb_each(coverage -> 'added') where key = any ($4::text[]))))
where slot = $1
