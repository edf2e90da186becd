//! How outbox rows become AMQP messages.

mod cloudevents;
pub(crate) mod custom_tables;
mod documented_table;
mod emit;
mod extra_routes;
mod format;
mod framework_tables;
mod headers_exchange;
mod payloads;
