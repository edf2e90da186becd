-- Returns the next $4 positions of the slot $1 after the position ($2, $3).
select commit_lsn, index from postrider.quarantine
where slot = $1 and (commit_lsn, index) > ($2, $3)
order by commit_lsn, index limit $4
