-- Reads when the consumer $1 completed the oldest and the newest of its rows, in microseconds since the Unix epoch.
select (extract(epoch from oldest.completed_at) * 1000000)::bigint as oldest_us,
    (extract(epoch from newest.completed_at) * 1000000)::bigint as newest_us
from (select completed_at from postrider.inbox where consumer = $1 and status = 'completed'
        order by completed_at limit 1) oldest,
    (select completed_at from postrider.inbox where consumer = $1 and status = 'completed'
        order by completed_at desc limit 1) newest
