-- Lists the slots and the polling relays that are recorded in this database.
select slot from postrider.relay
