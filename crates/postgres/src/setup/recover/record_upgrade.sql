-- Records the system identifier $2 for the slot $1 after pg_upgrade, and forgets the coverage of the old cluster. The life
-- cycles of the tables remain.
update postrider.relay
set system_identifier = $2, coverage = nullif(coverage - '{cluster, home, relations, former}'::text[], '{}') where slot = $1
