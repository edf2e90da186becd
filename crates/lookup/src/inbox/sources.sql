-- Lists the sources of the rows of the consumer $1, each with the lowest and the highest id that the consumer has received.
-- Both are null if `discard --remember` has inserted all of its rows. Each value is one look-up in the primary key.
with recursive sources (name) as (
    (select source from postrider.inbox where consumer = $1 order by consumer, source limit 1)
    union all
    select following.source from sources, lateral (
        select source from postrider.inbox where consumer = $1 and source > name
        order by consumer, source limit 1) following),
received as not materialized (
    select source, message_id from postrider.inbox
    where consumer = $1 and
        case when last_error = 'an operator has discarded any other message with this id' then 'others'
        when outcome = 'discarded' and attempts = 0 and last_error is null then 'unseen' end is distinct from 'unseen')
select name,
    (select message_id from received where source = name order by message_id limit 1) as lowest_id,
    (select message_id from received where source = name order by message_id desc limit 1) as highest_id
from sources
