-- Tells commands that the active session of the slot $1 follows decisions. It has read the table after all earlier ones.
-- $2 is true if the session is starting, which it can do again under the same lease.
-- Schema: 9 and later
update postrider.relay r
set decisions_seen = jsonb_build_object('session', s.session, 'id', coalesce(r.last_decision, 0), 'unsettled', '[]'::jsonb,
  'erasures', has_table_privilege(to_regclass('postrider.command'), 'select'))
from postrider.active_session($1) s (session)
where r.slot = $1 and s.session is not null and ($2::boolean or s.session is distinct from r.decisions_seen ->> 'session')
