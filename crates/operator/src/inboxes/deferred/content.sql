-- Reads what is stored of the message with the number $1. The body is read only if $2 is true.
select encode(d.content_sha256, 'hex') as content_sha256, d.properties, case when $2 then d.body end as body
from postrider.inbox_deferred d
where d.number = $1
