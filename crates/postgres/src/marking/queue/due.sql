-- Returns up to $2 receipts of the relay $1 that are due for another attempt: those that have failed if $3 is true, and else the others.
select ctid::text as place, id::text, row_key::text, created_at < now() - interval '1 day' as is_old
from postrider.receipt
where slot = $1 and retry_at > '-infinity' and retry_at <= now() and (error is not null) = $3::boolean
order by retry_at limit $2::integer
