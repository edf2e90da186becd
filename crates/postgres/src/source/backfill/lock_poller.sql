-- Keeps the polling relay $1 from reading further until this transaction has put the copies in place.
select from postrider.poller where slot = $1 for update
