-- Deletes the requests for the slot $1 that were made on a cluster whose WAL had grown further. A relay whose buffer is
-- full would take them for new ones, and apply them to rows that they never meant.
--
-- An erasure from there would make the relay drop new events. It is therefore also deleted if the relay's row is a copy, which
-- has the system identifier 0, because this server's WAL may have passed the erasure's position since.
delete from postrider.command
where verb in ('retry', 'park', 'discard') and argument ->> 'slot' = $1 and case
    when argument ->> 'before' ~ '^[0-9A-F]{1,8}/[0-9A-F]{1,8}$'
        then (argument ->> 'before')::pg_lsn > pg_current_wal_insert_lsn()
    when argument #>> '{erasure,before}' ~ '^[0-9A-F]{1,8}/[0-9A-F]{1,8}$'
        then (argument #>> '{erasure,before}')::pg_lsn > pg_current_wal_insert_lsn()
            or exists (select from postrider.relay where slot = $1 and system_identifier = '0') end
