-- Stores the life cycles $2 and the hash $3 for the relay $1.
update postrider.relay
set coverage = coverage || jsonb_strip_nulls(jsonb_build_object('tables', $2::text::jsonb, 'mapping', $3::text))
where slot = $1
