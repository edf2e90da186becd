//! Failures of PostgreSQL, and the effect of the relay on the server.

mod idle_slot;
mod outages;
mod publication_changes;
mod shutdown;
