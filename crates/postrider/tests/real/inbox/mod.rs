//! The relay together with the inbox, and the `postrider inbox` and `postrider parked` commands.

mod commands;
mod deferred;
mod end_to_end;
mod fixture;
mod history;
mod parked_interruptions;
mod parked_refusals;
mod parked_retry;
mod queue_declare;
