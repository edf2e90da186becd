-- Submits the requests that postrider.decide would, for a schema or a role without that function, but changes no row. The
-- parameters are those of the function: the slot, the action, the aggregates, two arrays of positions and the source's end.
with entries as (
  select 'aggregates' as list, encode(key, 'hex') as entry from unnest($3::bytea[]) key
  union all
  select 'positions', commit_lsn::text || '/' || index from unnest($4::pg_lsn[], $5::bigint[]) n (commit_lsn, index)),
parts as (select list, entry, (row_number() over (order by list, entry) - 1) / 1000 as part from entries),
inserted as (
  insert into postrider.command (verb, argument)
  select $2::text, jsonb_build_object('slot', $1::text, 'before', $6::pg_lsn,
    'aggregates', coalesce(jsonb_agg(entry) filter (where list = 'aggregates'), '[]'),
    'positions', coalesce(jsonb_agg(entry) filter (where list = 'positions'), '[]'))
  from parts group by part order by part
  returning id)
select coalesce(array_agg(id order by id), '{}') as requests, false as is_applied, now() as at from inserted
