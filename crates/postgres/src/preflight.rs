//! Checks that the server, publication and slot are safe to stream from, at startup and while the relay runs.

pub(crate) mod checks;
pub(crate) mod cloud;
mod columns;
pub(crate) mod coverage;
mod gaps;
pub(crate) mod inspect;
pub(crate) mod relay_row;
pub(crate) mod run;
pub(crate) mod schema_level;
pub(crate) mod slot_identity;
pub(crate) mod source_facts;
pub(crate) mod source_kind;
pub(crate) mod standbys;
pub(crate) mod untrusted_code;
