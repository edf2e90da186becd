-- Some pending events of slot $1, without the copies of replays. The ones that are due first are the most urgent, and the
-- ones that were stored first have the oldest configuration.
with pending as not materialized (
    select commit_lsn, index, due_at from postrider.quarantine where slot = $1 and state = 'scheduled' and replay_id is null)
(select commit_lsn, index from pending order by due_at, commit_lsn, index limit 50)
union
(select commit_lsn, index from pending order by commit_lsn, index limit 50)
