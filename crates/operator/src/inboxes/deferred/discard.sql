-- Discards the message with the number $1. The server gives up before the client does, so that a call that is reported
-- as failed has had no effect.
select postrider.inbox_discard($1) as result from set_config('lock_timeout', '30s', true)
