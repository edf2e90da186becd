//! Creates and repairs the source of a relay, for `init`, `recover` and `slot`.

pub(crate) mod backfill;
pub(crate) mod existing_rows;
pub(crate) mod progress;
