-- Cancels the replay $2 of the slot $1, or all its replays if $2 is null. Returns no row if there is none.
insert into postrider.command (verb, argument)
select 'cancel_replay', jsonb_build_object('slot', $1::text, 'from', min(c.id), 'to', max(c.id)) from postrider.command c
where c.verb = 'start_replay' and c.argument ->> 'slot' = $1 and c.id = coalesce($2::bigint, c.id)
having count(*) > 0 returning id
