-- Tells commands that the relay $1 has followed the decisions up to $2, except those in $3.
update postrider.relay
set decisions_seen = decisions_seen || jsonb_build_object('id', $2::bigint, 'unsettled', $3::bigint[])
where slot = $1 and ((decisions_seen ->> 'id')::bigint, decisions_seen -> 'unsettled') <> ($2, to_jsonb($3::bigint[]))
