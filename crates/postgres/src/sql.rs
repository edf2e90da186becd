//! The names, values and scripts from which SQL statements are built. Nothing here performs I/O.

pub(crate) mod checkpoint;
pub mod decisions_seen;
pub mod period;
pub(crate) mod pieces;
pub mod position;
pub mod quote;
pub mod schema;
pub mod state;
pub(crate) mod target;
pub(crate) mod text;
