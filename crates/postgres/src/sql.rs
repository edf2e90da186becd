//! The names, values and scripts from which SQL statements are built. Nothing here performs I/O.

pub(crate) mod checkpoint;
pub(crate) mod decisions_seen;
pub(crate) mod position;
pub(crate) mod quote;
pub(crate) mod schema;
pub(crate) mod state;
pub(crate) mod target;
pub(crate) mod text;
