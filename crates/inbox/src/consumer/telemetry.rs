//! What the application can observe: the status and the metrics.

pub(super) mod counters;
pub(super) mod series;
pub(super) mod status;
