-- Returns a row if the holder of the lease $1 could not read the WAL. The role is null if it connects through a pooler.
select r.rolname::text as role from postrider.poller p
left join pg_stat_activity a on a.pid = p.holder_pid left join pg_roles r on r.oid = a.usesysid
where p.slot = $1 and postrider.is_leased(p) and (p.holder_pid is null or not (r.rolreplication or r.rolsuper))
