//! Deferred messages, which the option `retry_for` turns on. The rules are in `sql/inbox_deferred.sql`.
//!
//! A delivery that is not handled is stored in the database and then acknowledged ([`store`]). A task that needs no
//! broker takes the stored messages when they are due ([`dispatcher`]), and starts an attempt at each ([`retry`]).

mod dispatcher;
mod properties;
mod retry;
mod startup;
mod store;

pub(crate) use dispatcher::Dispatcher;
