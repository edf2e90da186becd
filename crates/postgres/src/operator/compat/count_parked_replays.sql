-- Counts by reason the events of all replays that the slot $1 has quarantined at or after the position $2.
select q.reason, count(*) as events from postrider.quarantine q
where q.slot = $1 and q.commit_lsn >= $2::pg_lsn and q.state = 'parked' and q.headers::text like '%"postrider_replay"%'
group by 1 order by 1
