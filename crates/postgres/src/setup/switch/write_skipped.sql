-- Stores the skipped ranges $2, which may be null, in the record of the relay $1.
-- Schema: 7 and later
update postrider.relay set skipped = $2::jsonb where slot = $1
