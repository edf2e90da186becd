-- The next decisions for the relay $1 after the id $2.
select id, verb, argument::text, requested_by from postrider.command
where id > $2::bigint and verb in ('retry', 'park', 'discard') and argument ->> 'slot' = $1 and argument ? 'applied'
order by id limit 100
