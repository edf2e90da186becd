-- Records that the walsender which now has the slot $1 continues the session of the walsender $2.
update postrider.relay
set decisions_seen = decisions_seen || jsonb_build_object('session', postrider.active_session(slot))
where slot = $1::text and split_part(decisions_seen ->> 'session', '/', 1) = $2::text
    and postrider.active_session(slot) is not null
