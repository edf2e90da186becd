//! Examines an outbox table's columns and recent rows, for `config --from-table`, `preview`, `init` and `doctor`.

pub(crate) mod column_types;
pub(crate) mod column_values;
pub(crate) mod messages;
pub(crate) mod reply_to;
pub(crate) mod row_selection;
pub(crate) mod sample;
pub(crate) mod status_column;
