-- Counts the failed rows that would be deleted.
-- $1 consumer, $2 age
select count(*) as rows from postrider.inbox
where status = 'failed' and ($1 is null or consumer = $1) and received_at < now() - $2::interval
