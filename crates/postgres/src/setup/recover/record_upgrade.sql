-- Records the system identifier $2 for the slot $1 after pg_upgrade, and forgets the coverage of the old cluster.
-- Schema: 5 and later
update postrider.relay set system_identifier = $2, coverage = null where slot = $1
