-- Closes the only gap of the slot $1, in a database without sql/coverage.sql.
-- Schema: 2 and later
update postrider.relay set gap_from = null, gap_to = null where slot = $1
