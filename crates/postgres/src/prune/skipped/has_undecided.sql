-- Returns a row if the tables of the relay $1 may have older rows that were neither sent nor given up. Earlier releases did
-- not record whether a range was given up, and release 0.1 recorded no range at all.
-- Schema: 7 and later
select from postrider.relay
where slot = $1 and (
  exists (select from jsonb_array_elements(skipped) s where s @> '{"given_up": false}' and not s @> '{"empty": true}')
  or (skipped @> '[{"given_up": true}]') is not true and case
    when skipped @> '[{"relation": null, "from": 0}]' then exists (
      select from jsonb_array_elements(skipped) s
      where s @> '{"relation": null, "from": 0}' and not s @> '{"empty": true}')
    else existing_rows is null end)
