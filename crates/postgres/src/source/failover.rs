//! Continuing with a slot after a crash, a promotion, an upgrade or a restore.

pub(crate) mod adopt;
pub(crate) mod dropped_schema;
pub(crate) mod history;
pub(crate) mod lock;
pub(crate) mod proof;
