-- Adds the counts $3 and $4 to those of the replays $2 of the slot $1. Only the newest replays are kept.
-- Schema: 7 and later
update postrider.relay set replays = (
  select jsonb_object_agg(id, jsonb_build_object('done', done, 'unrouted', unrouted))
  from (
    select id, sum(done) as done, sum(unrouted) as unrouted
    from (select * from unnest($2::bigint[], $3::bigint[], $4::bigint[])
          union all
          select key::bigint, (value ->> 'done')::bigint, (value ->> 'unrouted')::bigint from jsonb_each(replays)
         ) progress (id, done, unrouted)
    group by id order by id desc limit 16) newest)
where slot = $1
