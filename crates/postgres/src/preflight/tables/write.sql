-- Stores the keys of the JSON object $2 in the record of the relay $1. A null removes its key.
update postrider.relay
set coverage = coverage - '{settings, init_settings}'::text[] || jsonb_strip_nulls($2::text::jsonb)
where slot = $1
