-- Deletes the announcements of the tables $2 to the relay $1. The commit does not wait for a synchronous standby.
-- Schema: 5 and later
update postrider.relay set coverage = jsonb_set(coverage, '{added}', (coverage -> 'added') - $2::text[])
where slot = $1::text and coverage ? 'added' and set_config('synchronous_commit', 'local', true) is not null
