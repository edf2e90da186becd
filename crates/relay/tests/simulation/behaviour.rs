//! Scripted tests of individual rules.

mod canary;
mod cancel_retry;
mod channel;
mod drain;
mod env;
mod extra_routes;
mod hold;
mod limits;
mod order;
mod quarantine;
mod routes;
