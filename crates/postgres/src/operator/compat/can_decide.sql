-- Returns the active session of the relay $1, if any, and what a relay of release 0.4 or later has last reported.
-- Schema: 9 and later
select s.session, r.decisions_seen::text as seen
from postrider.active_session($1) s (session) left join postrider.relay r on r.slot = $1
