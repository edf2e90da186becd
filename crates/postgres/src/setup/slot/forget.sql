-- Deletes the record and the backfill of the slot $1, unless the slot exists or the relay polls. It returns a row if it
-- has done so.
with forgotten as (
  delete from postrider.relay r where slot = $1 and source <> 'polling' and not exists (
    select from pg_replication_slots where slot_name = $1 and database = current_database())
  returning slot),
backfill as (delete from postrider.existing where slot in (table forgotten))
select from forgotten
