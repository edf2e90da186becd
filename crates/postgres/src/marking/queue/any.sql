-- Returns a row if the relay $1 has a receipt that is due, or an untried one from the position $2 on.
(select from postrider.receipt where slot = $1 and retry_at = '-infinity' and commit_lsn >= $2::pg_lsn order by commit_lsn limit 1)
union all
(select from postrider.receipt where slot = $1 and retry_at > '-infinity' and retry_at <= now() order by retry_at limit 1)
