-- Skips the number $4 of the aggregate $3 for the consumer $1 and the source $2. If it is the next one, that happens now, and
-- otherwise when the aggregate reaches it. $5 says that it is the next one of an aggregate that the inbox does not know.
with reached as (
    select coalesce((select last_seq from postrider.inbox_sequence where consumer = $1 and source = $2 and aggregate = $3),
        case when $5 then $4 - 1 end) as last_seq
    from set_config('lock_timeout', '30s', true)),
noted as (
    insert into postrider.inbox_discarded_seq (key, seq)
    select postrider.inbox_key($1, $2, $3, null), $4 from reached where (last_seq >= $4 - 1) is not true
    on conflict do nothing)
select postrider.inbox_resynchronise($1, $3, $4 + 1, $2) from reached where last_seq = $4 - 1
