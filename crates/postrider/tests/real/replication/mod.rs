//! Slots, publications, schema changes and the contents of the replication stream.

mod distant_broker;
mod encodings;
mod large_rows;
mod origins;
mod partitions;
mod publication_changes;
mod publication_checks;
mod slots;
mod slow_links;
mod streaming;
mod table_changes;
mod transactions;
mod unsendable_rows;
