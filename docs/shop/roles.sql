-- Run this with psql in a service's database. The service logs in under the name of that database.
create role :"DBNAME" login password 'secret' in role postrider_writer, postrider_consumer;
grant select, insert, update on all tables in schema public to :"DBNAME";

-- Roles belong to the whole server, so this is what keeps one service out of the other's outbox.
revoke connect on database :"DBNAME" from public;
grant connect on database :"DBNAME" to :"DBNAME", postrider_relay;
alter role postrider_relay password 'secret';
