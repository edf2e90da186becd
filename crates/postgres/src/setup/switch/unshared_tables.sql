-- Lists the tables of the publication $2, unless a slot other than $1 could be reading it.
select r.prrelid::regclass::text as name from pg_publication_rel r join pg_publication p on p.oid = r.prpubid
where p.pubname = $2::text and pg_has_role(p.pubowner, 'usage')
  and not exists (select from pg_replication_slots where database = current_database() and slot_name <> $1::text)
  and not exists (select from postrider.relay where publication = $2 and slot <> $1)
