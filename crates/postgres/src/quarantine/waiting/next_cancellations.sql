-- Returns the number of the last of the next $3 cancellations after $2, and the number after which the next survey starts. A
-- recent hole in the numbers may belong to an open transaction, so it is examined again unless the batch is full. $1 is the
-- slot, which every statement of a task receives.
select max(number) as last, coalesce(
  case when count(*) < $3 then min(previous) filter (where number > previous + 1 and at > now() - interval '1 min') end,
  max(number)) as next
from (select number, at, lag(number, 1, $2::bigint) over (order by number) as previous
  from postrider.cancellation where number > $2 and $1::text is not null order by number limit $3) c
