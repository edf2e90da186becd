-- Stores $2 as what the relay $1 has seen of the decisions, unless nothing has changed.
update postrider.relay set decisions_seen = $2::text::jsonb where slot = $1 and decisions_seen is distinct from $2::text::jsonb
