-- Lists the open transactions that began before the end of the gaps of the slot $1 and write to an outbox table, or to
-- any table if none is recorded. A prepared transaction has no pid.
select distinct coalesce('pid ' || x.pid, 'a prepared transaction') as writer
from postrider.relay r, pg_locks x join pg_locks w using (virtualtransaction)
where r.slot = $1 and x.locktype = 'transactionid' and x.granted and age(x.transactionid) > age(r.gap_to::xid)
  and w.mode = 'RowExclusiveLock' and w.database = (select oid from pg_database where datname = current_database())
  and (r.coverage -> 'relations' ? w.relation::text
    or r.gap_details @> jsonb_build_array(jsonb_build_object('relation', w.relation::bigint))) is not false
