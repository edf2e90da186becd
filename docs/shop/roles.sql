-- Run this with psql in a service's database. The service logs in under the name of that database.

-- The server's first database has the standard roles, and a later one has its own, such as postrider_writer_of_payments.
select coalesce(to_regrole('postrider_relay_of_' || :'DBNAME'), 'postrider_relay') as relay,
    coalesce(to_regrole('postrider_writer_of_' || :'DBNAME'), 'postrider_writer') as writer,
    coalesce(to_regrole('postrider_consumer_of_' || :'DBNAME'), 'postrider_consumer') as consumer \gset

create role :"DBNAME" login password 'secret' in role :writer, :consumer;
grant select, insert, update on all tables in schema public to :"DBNAME";
alter role :relay password 'secret';
