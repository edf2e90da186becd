-- Reads what is stored of a message.
-- $1 number, $2 whether to read the body
select encode(d.content_sha256, 'hex') as content_sha256, d.properties, case when $2 then d.body end as body
from postrider.inbox_deferred d
where d.number = $1
