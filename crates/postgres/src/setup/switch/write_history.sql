-- Stores the skipped ranges $2, which may be null, in the new record of the relay $1. $3 says whether that relay has run.
update postrider.relay set skipped = $2::jsonb, drained_at = case when $3::boolean then now() end where slot = $1
