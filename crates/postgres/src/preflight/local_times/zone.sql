-- Returns the time zone in which a default of the table $2 in the schema $1 is evaluated, unless that is always equal to UTC. It is
-- $3 if the default names a zone. Otherwise it is that of the database, of a new session, or of a role that may insert.
-- A superuser may insert anywhere, so its setting counts only if it is for this database.
select zone from (
  select $3::text, 0
  union all
  select split_part(setting, '=', 2), case when s.setrole = 0 then 1 else 3 end
  from pg_db_role_setting s, unnest(s.setconfig) setting, pg_class c join pg_namespace n on n.oid = c.relnamespace
  where $3 is null and n.nspname = $1::text and c.relname = $2::text and setting ilike 'timezone=%'
    and (s.setdatabase = (select oid from pg_database where datname = current_database())
      or s.setdatabase = 0 and s.setrole in (select oid from pg_roles where not rolsuper))
    and case when s.setrole = 0 then true else has_any_column_privilege(s.setrole, c.oid, 'insert') end
  union all
  select reset_val, 2 from pg_settings where $3 is null and name = 'TimeZone') zones (zone, rank)
where exists (select from unnest(array[now(), now() + interval '4 months', now() + interval '8 months']) t
  where t at time zone zone <> t at time zone 'UTC')
order by rank, zone limit 1
