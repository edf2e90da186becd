-- Tells commands that the relay $1 has followed the decisions up to $2, except those in $3, and that the broker has confirmed
-- $5 events of the erasure $4.
-- Schema: 9 and later
update postrider.relay
set decisions_seen = decisions_seen || jsonb_build_object('id', $2::bigint, 'unsettled', $3::bigint[]) || case
  when $5::bigint > 0 then
    jsonb_build_object('delivered', jsonb_build_object($4::bigint, $5) || coalesce(decisions_seen -> 'delivered', '{}'))
  else '{}' end
where slot = $1
  and ($5 > 0 or ((decisions_seen ->> 'id')::bigint, decisions_seen -> 'unsettled') <> ($2, to_jsonb($3::bigint[])))
