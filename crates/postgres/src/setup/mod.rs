//! `postrider init` and `postrider slot`: creates and manages the database objects.

pub(crate) mod inbox;
pub(crate) mod init;
pub(crate) mod slot;
