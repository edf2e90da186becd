//! How outbox rows become AMQP messages.

mod ambiguous_tables;
mod binary_table;
mod cloudevents;
mod column_shapes;
pub(crate) mod custom_tables;
mod documented_table;
mod emit;
mod extra_routes;
mod format;
mod framework_tables;
mod from_table;
mod guard;
mod headers_exchange;
mod local_times;
mod payloads;
mod preview;
mod reply_and_encoding;
mod untrusted_rows;
