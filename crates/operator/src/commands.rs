//! All subcommands except `run`, each in one folder. `cargo xtask tidy` checks that none imports another.

pub(crate) mod completions;
pub(crate) mod config;
pub(crate) mod consumers;
pub(crate) mod doctor;
pub(crate) mod erase;
pub(crate) mod find;
pub(crate) mod identity;
pub(crate) mod inbox;
pub(crate) mod init;
pub(crate) mod man;
pub(crate) mod parked;
pub(crate) mod preview;
pub(crate) mod prune;
pub(crate) mod quarantine;
pub(crate) mod queue;
pub(crate) mod recover;
pub(crate) mod replay;
pub(crate) mod scheduled;
pub(crate) mod slot;
pub(crate) mod sql;
pub(crate) mod status;
pub(crate) mod tail;
pub(crate) mod verify;
