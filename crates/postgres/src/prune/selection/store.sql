-- Stores the selection $2 in an empty entry among the skipped ranges of the relay $1. The lack of any entry says that a
-- backfill has sent the existing rows, so an empty range takes over that meaning.
-- Schema: 7 and later
update postrider.relay set skipped = coalesce(
    (select jsonb_agg(s) from jsonb_array_elements(skipped) s where not s ? 'selection'),
    case when existing_rows is not null then '[{"relation": null, "from": 0, "to": 0, "empty": true}]'::jsonb end,
    '[]')
  || jsonb_build_object('selection', $2::jsonb, 'empty', true)
where slot = $1
