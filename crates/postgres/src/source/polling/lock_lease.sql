-- Locks and returns the lease of the relay $1. There is no row if its holder has released it.
select holder, confirmed, seen from postrider.poller where slot = $1 and holder is not null for update
