-- Returns a row if the relay $1 has an active session, with what that session has to tell commands.
select s.session, r.decisions_seen::text as seen,
  has_table_privilege(to_regclass('postrider.command'), 'select') is true as may_read_requests
from postrider.relay r, postrider.active_session($1) s (session)
where r.slot = $1 and s.session is not null
