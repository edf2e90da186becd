-- Records the system identifier $2 for the slot $1 after pg_upgrade, in a database without sql/coverage.sql.
update postrider.relay set system_identifier = $2 where slot = $1
