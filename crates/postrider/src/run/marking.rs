//! Stores receipts, and marks their rows.

pub(super) mod marker;
pub(super) mod receipt_writer;
