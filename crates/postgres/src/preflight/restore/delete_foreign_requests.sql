-- Deletes the requests for the slot $1 that were made on a cluster whose WAL had grown further. A relay whose buffer is
-- full would take them for new ones, and apply them to rows that they never meant.
delete from postrider.command
where verb in ('retry', 'park', 'discard') and argument ->> 'slot' = $1
    and case when argument ->> 'before' ~ '^[0-9A-F]{1,8}/[0-9A-F]{1,8}$'
        then (argument ->> 'before')::pg_lsn > pg_current_wal_insert_lsn() end
