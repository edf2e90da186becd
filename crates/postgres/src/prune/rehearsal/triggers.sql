-- The enabled row triggers of the table or partition $1 that have the event bit $2, defined for the temporary table $3.
select replace(pg_get_triggerdef(t.oid), format(' ON %s ', t.tgrelid::regclass), format(' ON %s ', $3::text)) as definition
from pg_trigger t
where t.tgrelid = $1::oid and (not t.tgisinternal or t.tgparentid <> 0) and t.tgenabled in ('O', 'A')
    and t.tgtype & 1 = 1 and t.tgtype & $2::integer <> 0
    and not exists (select from pg_constraint k where k.oid = t.tgconstraint and k.contype <> 't')
