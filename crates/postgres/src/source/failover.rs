//! Continuing with a slot after a promotion, an upgrade or a restore.

pub(crate) mod adopt;
pub(crate) mod history;
pub(crate) mod lock;
pub(crate) mod proof;
