-- Returns a row if no relay other than $1 reads the table with OID $2, and the values of its column $3 are unique. They count
-- as unique if $4 says that they are UUIDs. The unique index of a partitioned table must also contain the partition key.
-- The column coverage is read through JSON, because an old schema lacks it.
-- Schema: 2 and later
select
where not exists (
    select from postrider.relay r
    where r.slot <> $1 and (to_jsonb(r) -> 'coverage' -> 'relations' ? $2::text) is not false)
  and ($4::boolean or exists (
    select from pg_index i join pg_attribute a on a.attrelid = i.indrelid and a.attname = $3
    where i.indrelid = $2::text::oid and i.indisunique and i.indisvalid and i.indpred is null and i.indkey[0] = a.attnum
      and (i.indnkeyatts = 1 or i.indnkeyatts = 2 and exists (
        select from pg_partitioned_table p join pg_attribute k on k.attrelid = p.partrelid and k.attnum = p.partattrs[0]
        where p.partrelid = i.indrelid and k.attnum = i.indkey[1]
          and k.atttypid in ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)))))
