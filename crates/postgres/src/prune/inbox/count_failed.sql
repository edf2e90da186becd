-- Counts the failed rows that are older than $2, for the consumer $1 or, if that is null, for all.
select count(*) as rows from postrider.inbox
where status = 'failed' and ($1::text is null or consumer = $1) and received_at < now() - $2::interval
