//! Long-running end-to-end scenarios on real servers.

pub(crate) mod alerts;
pub(crate) mod chaos;
pub(crate) mod failover;
pub(crate) mod interop;
pub(crate) mod logins;
pub(crate) mod model;
pub(crate) mod shop;
