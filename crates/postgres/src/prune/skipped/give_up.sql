-- Notes in the record of the relay $1 that its older rows are given up. The new entry is empty, so it is not a range.
-- Schema: 7 and later
update postrider.relay set skipped = coalesce(skipped, '[]') || '{"given_up": true, "empty": true}'
where slot = $1 and (skipped is not null or existing_rows is null) and (skipped @> '[{"given_up": true}]') is not true
