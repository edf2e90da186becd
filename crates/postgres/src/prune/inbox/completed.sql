-- Deletes a batch of completed rows for each consumer. The function itself records where to continue.
-- $1 consumer, $2 age, $3 batch
select postrider.inbox_prune($2::interval, $3, $1) as deleted, null::text as reached
