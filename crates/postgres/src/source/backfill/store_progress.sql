-- Records that $2 rows of the backfill of the slot $1 are sent.
update postrider.relay set existing_sent = $2::bigint where slot = $1
