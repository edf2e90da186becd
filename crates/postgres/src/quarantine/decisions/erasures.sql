-- Returns the erasures for the relay $1 whose requests have an id above $2. The end of an erasure means nothing to the other
-- source, and a position nothing on another cluster. In both cases the relay cannot read the erased events any more.
select c.argument ->> 'erasure' as erasure
from postrider.command c, postrider.relay r
where c.id > $2::bigint and c.verb = 'discard' and c.argument ->> 'slot' = $1 and r.slot = $1
  and case when r.source = 'polling' then c.argument -> 'erasure' ? 'until_us'
    else c.argument #>> '{erasure,cluster}' = (select system_identifier::text from pg_control_system()) end
