create table payments (
    order_id text primary key,
    cents    bigint not null,
    status   text not null check (status in ('paid', 'declined', 'refunded'))
);
