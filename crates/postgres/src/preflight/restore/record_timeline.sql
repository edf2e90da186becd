-- Records the timeline $2 for the polling relay $1. Returns a row if the relay last polled on another timeline, or on a
-- cluster whose system identifier is not $3.
with recorded as (update postrider.relay set timeline = $2::integer where slot = $1 and timeline <> $2::integer)
select from postrider.relay
where slot = $1 and (timeline not in (0, $2::integer) or system_identifier <> $3)
