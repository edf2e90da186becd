-- Makes the first deferred message of the aggregate $3 due if it is early, for the consumer $1 and the source $2.
select postrider.inbox_retry(number)
from (select number, reason from postrider.inbox_deferred
    where key = postrider.inbox_key($1, $2, $3, null) order by rank, number limit 1) head
where reason = 'early'
