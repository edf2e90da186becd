-- Deletes up to $3 failed rows that are older than $2, for the consumer $1 or, if that is null, for all. $4 is the time
-- that the previous batch has reached.
with gone as (
    delete from postrider.inbox where ctid = any (array(
        select ctid from postrider.inbox
        where status = 'failed' and ($1::text is null or consumer = $1)
            and received_at >= coalesce($4::timestamptz, '-infinity') and received_at < now() - $2::interval
        order by received_at limit $3
        for update skip locked))
    returning received_at)
select count(*) as deleted, max(received_at)::text as reached from gone
