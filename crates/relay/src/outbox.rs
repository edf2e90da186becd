//! Reads decoded rows: finds the configured columns of each outbox table, and parses operator requests.

pub(crate) mod column_type;
pub(crate) mod columns;
pub(crate) mod command;
pub(crate) mod epoch;
pub(crate) mod extra;
pub(crate) mod json_path;
pub(crate) mod relation;
pub(crate) mod row;
pub(crate) mod timestamp;
