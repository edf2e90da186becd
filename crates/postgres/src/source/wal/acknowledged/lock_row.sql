-- The schema of release 0.1 cannot store a position. Locking the row of the slot $1 writes WAL, so the commit still waits
-- for the synchronous standbys.
-- Schema: 0 to 5
select from postrider.relay where slot = $1::text for key share
