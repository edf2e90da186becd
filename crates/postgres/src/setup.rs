//! `postrider init` and `postrider slot`: creates and manages the database objects.

mod apply;
pub(crate) mod init;
pub(crate) mod other_tools;
pub(crate) mod plan;
mod polling;
pub(crate) mod recover;
pub(crate) mod roles;
mod script;
pub(crate) mod slot;
mod switch;
