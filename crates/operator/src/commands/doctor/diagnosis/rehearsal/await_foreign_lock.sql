-- Waits, and fails after lock_timeout, if another application has locked the record of the relay $1. It ignores locks
-- held by Postrider, because a healthy relay can hold that lock for minutes.
select from postrider.relay r where slot = $1 and exists (
  select from pg_locks l join pg_stat_activity a using (pid)
  where l.transactionid = r.xmax and l.granted and a.application_name <> current_setting('application_name'))
for no key update
