-- Counts the rows of the last backfill of the slot $1 that are in the quarantine table, for each state.
--
-- With the WAL source, all rows of a backfill share one position. With polling, each row has its own. Schemas before 8 do
-- not store these positions, so they are assumed to be consecutive. The first `offset 0` computes the positions only once.
select q.state, count(*) as rows
from postrider.relay r, int8(r.existing_lsn - '0/0') lsn,
    lateral (select case
        when r.source = 'polling' then coalesce(
            r.existing_positions, multirange(int8range(lsn - r.existing_rows, lsn)))
        else multirange(int8range(lsn, lsn + 1)) end offset 0) p (positions),
    lateral (select state from postrider.quarantine
        where slot = $1 and commit_lsn between '0/0'::pg_lsn + lower(p.positions) and r.existing_lsn
            and p.positions @> int8(commit_lsn - '0/0') offset 0) q
where r.slot = $1
group by q.state
