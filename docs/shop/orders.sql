create table orders (
    id     text primary key,
    cents  bigint not null check (cents >= 0),
    status text not null default 'pending' check (status in ('pending', 'confirmed', 'cancelled'))
);
