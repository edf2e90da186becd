-- Returns a row if a B-tree index of the table with OID $1 begins with the column $2, and that column is never null.
select from pg_index i
join pg_attribute a on a.attrelid = i.indrelid and a.attnum = i.indkey[0]
join pg_class x on x.oid = i.indexrelid
join pg_am m on m.oid = x.relam
where i.indrelid = $1::oid and a.attname = $2 and a.attnotnull and i.indisvalid and i.indpred is null and m.amname = 'btree'
