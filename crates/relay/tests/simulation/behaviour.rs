//! Scripted tests of individual rules.

mod blocked;
mod bottleneck;
mod canary;
mod cancel_retry;
mod channel;
mod deprecated_protocol;
mod drain;
mod env;
mod extra_routes;
mod hold;
mod isolation;
mod limits;
mod network;
mod order;
mod pipelining;
mod quarantine;
mod routes;
mod stuck;
mod waiting;
