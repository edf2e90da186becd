-- Adds the counts $3 and $4 to those of the replays $2 of the slot $1, and raises their totals to $5. Only the newest replays
-- are kept.
update postrider.relay set replays = (
  select jsonb_object_agg(id, jsonb_build_object('done', done, 'unrouted', unrouted, 'handled', handled))
  from (
    select id, sum(done) as done, sum(unrouted) as unrouted, max(handled) as handled
    from (select * from unnest($2::bigint[], $3::bigint[], $4::bigint[], $5::bigint[])
          union all
          select key::bigint, (value ->> 'done')::bigint, (value ->> 'unrouted')::bigint, (value ->> 'handled')::bigint
          from jsonb_each(replays)) progress (id, done, unrouted, handled)
    group by id order by id desc limit 16) newest)
where slot = $1
