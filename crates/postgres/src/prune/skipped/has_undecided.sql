-- Returns a row if the tables of the relay $1 may have older rows that were neither sent nor given up.
-- Schema: 7 and later
select from postrider.relay
where slot = $1 and (skipped @> '[{"given_up": true}]') is not true and case
  when skipped @> '[{"relation": null, "from": 0}]' then exists (
    select from jsonb_array_elements(skipped) s
    where s @> '{"relation": null, "from": 0}' and not s @> '{"empty": true}')
  else existing_rows is null end
