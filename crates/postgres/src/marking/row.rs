//! Builds the SQL about one outbox row. A backfill needs it too, so it depends on nothing else in `marking`.

pub(crate) mod content;
pub mod key;
pub mod mark;
pub(crate) mod origin;
