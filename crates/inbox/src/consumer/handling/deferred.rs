//! Deferred messages. The rules are in `sql/inbox_deferred.sql`.
//!
//! A delivery that is not handled is stored in the database and then acknowledged ([`store`]). A task that needs no
//! broker ([`dispatcher`]) takes the stored messages when they are due ([`take`]), and starts an attempt at each
//! ([`retry`]).
//!
//! In the database, `inbox_priority` orders the retries. A priority that is passed over still gets an occasional
//! attempt (`inbox_turn_has_come`). It then waits for twenty times the duration of that attempt, up to ten minutes,
//! and longer while many aggregates are catching up.

mod dispatcher;
mod properties;
mod retry;
mod startup;
mod store;
mod take;

pub(crate) use dispatcher::Dispatcher;
pub(crate) use retry::Retries;
pub(crate) use startup::Startup;
pub(crate) use store::Deferrals;
pub(crate) use take::Taker;
