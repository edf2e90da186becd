//! Outgoing HTTP requests.

pub(crate) mod management;
