-- Returns a row if delete_foreign_requests.sql would delete a request for the slot $1.
select from postrider.command
where verb in ('retry', 'park', 'discard') and argument ->> 'slot' = $1 and case
    when argument ->> 'before' ~ '^[0-9A-F]{1,8}/[0-9A-F]{1,8}$'
        then (argument ->> 'before')::pg_lsn > pg_current_wal_insert_lsn()
    when argument #>> '{erasure,before}' ~ '^[0-9A-F]{1,8}/[0-9A-F]{1,8}$'
        then (argument #>> '{erasure,before}')::pg_lsn > pg_current_wal_insert_lsn()
            or exists (select from postrider.relay where slot = $1 and system_identifier = '0') end
limit 1
