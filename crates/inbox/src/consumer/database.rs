//! The database drivers and their connections.

pub(super) mod connect;
pub(crate) mod driver;
