-- Deletes the $2 oldest receipts of the relay $1.
delete from postrider.receipt
where ctid = any (array(select ctid from postrider.receipt where slot = $1 order by created_at limit $2::bigint))
