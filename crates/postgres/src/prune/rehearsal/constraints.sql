-- Returns a row if a check constraint of the table $1 reads its column $2.
select from pg_constraint k join pg_attribute a on a.attrelid = k.conrelid and a.attnum = any (k.conkey)
where k.conrelid = $1::oid and k.contype = 'c' and a.attname = $2::text
