-- Tells commands that the active session of the slot $1 follows decisions. It has read the table after all earlier ones.
update postrider.relay r
set decisions_seen = jsonb_build_object('session', s.session, 'id', coalesce(r.last_decision, 0), 'unsettled', '[]'::jsonb)
from postrider.active_session($1) s (session)
where r.slot = $1 and s.session is not null and s.session is distinct from r.decisions_seen ->> 'session'
