-- Says whether postrider.decide would change the rows of the relay $1 itself, and whether a relay of release 0.4 or later has
-- ever run.
-- Schema: 9 and later
select coalesce(s.session = r.decisions_seen ->> 'session', s.session is null) as is_applied,
  r.decisions_seen is not null as has_run
from postrider.active_session($1) s (session) left join postrider.relay r on r.slot = $1
