-- Returns the requests for the slot $1 that the relay does not leave to the stream, by ascending id.
-- These are the requests that cancel replays.
select id, verb, argument::text, requested_by from postrider.command
where verb = 'cancel_replay' and argument ->> 'slot' = $1
union all
-- Unless $4 is null, these are the next decisions after that id.
(select id, verb, argument::text, requested_by from postrider.command
 where id > $4::bigint and verb in ('retry', 'park', 'discard') and argument ->> 'slot' = $1 and argument ? 'applied'
 order by id limit 100)
union all
-- Unless $2 is null, these are the unapplied requests with other ids whose rows were chosen at or after the slot's position $3.
(select id, verb, argument::text, requested_by from postrider.command
 where $2::bigint[] is not null and verb in ('retry', 'park', 'discard') and argument ->> 'slot' = $1 and id <> all ($2)
   and not argument ? 'applied'
   and case when argument ->> 'before' ~ '^[0-9A-F]{1,8}/[0-9A-F]{1,8}$' then (argument ->> 'before')::pg_lsn >= $3::pg_lsn end
 order by id limit 100)
order by id
