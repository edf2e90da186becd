-- Counts by reason the events of the replay $3 that the slot $1 has quarantined at or after the position $2. A replayed
-- event that was stored without the id of its replay also counts, and so does one that an automatic retry has just released.
select q.reason, count(*) as events from postrider.quarantine q
where q.slot = $1 and q.commit_lsn >= $2::pg_lsn and q.state in ('parked', 'released') and q.headers::text like '%"postrider_replay"%'
  and coalesce(q.replay_id, $3::bigint) = $3::bigint
group by 1 order by 1
