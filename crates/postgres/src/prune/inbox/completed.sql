-- Deletes up to $3 completed rows that are older than $2, for the consumer $1 or, if that is null, for each one. The
-- function itself records where to continue.
select postrider.inbox_prune($2::interval, $3, $1) as deleted, null::text as reached
