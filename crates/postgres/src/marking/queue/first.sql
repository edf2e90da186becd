-- Returns the position of the first untried receipt of the relay $1. That may read all dead receipts, so there is no result unless
-- the $2 seconds since the last one amount to a second for every 2,000 of them, or to a minute.
select (select commit_lsn from postrider.receipt where slot = $1 and retry_at = '-infinity' order by commit_lsn limit 1) as commit_lsn
where $2::bigint >= least(pg_stat_get_dead_tuples('postrider.receipt'::regclass) / 2000, 60)
