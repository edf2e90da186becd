-- Notes in the record of the relay $1 that its undecided rows are given up. The new entry says so for the ranges of earlier
-- releases. It is empty, so it is not a range itself.
-- Schema: 7 and later
update postrider.relay set skipped = '[{"given_up": true, "empty": true}]' || coalesce(
  (select jsonb_agg(case when s @> '{"given_up": false}' then s || '{"given_up": true}' else s end)
   from jsonb_array_elements(skipped) s where s <> '{"given_up": true, "empty": true}'), '[]')
where slot = $1 and (skipped is not null or existing_rows is null)
  and (skipped @> '[{"given_up": false}]' or (skipped @> '[{"given_up": true}]') is not true)
