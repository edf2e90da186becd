-- Lists the existing tables that the relay $1 reads and that are not among the names $2.
select e.value ->> 'table' as name from postrider.relay r, jsonb_each(r.coverage -> 'relations') e
where r.slot = $1 and e.value ->> 'table' <> all ($2::text[]) and to_regclass(e.value ->> 'table') is not null
