-- Records that $2 rows of the backfill of the slot $1 are sent.
-- Schema: 2 and later
update postrider.relay set existing_sent = $2::bigint where slot = $1
