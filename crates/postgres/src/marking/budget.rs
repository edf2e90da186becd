//! Limits what one pass spends on marks that fail.
//!
//! If the statement for a batch fails, the relay tries its rows singly and catches their errors, so the others are
//! marked and the server logs only one. A pass postpones the rows for which it has no budget left. A row that only had
//! to wait does not queue behind those that have failed. A row that was locked counts as failed.

use std::time::Duration;

/// What a pass may still spend on one class of rows. Each class has its own, so that rows which are known to fail cannot use up
/// the turn of new ones.
#[derive(Debug)]
pub(super) struct Budget {
    /// Failed statements. The server logs each, often with the content of a row.
    statements: u32,
    /// Rows that fail when they are tried singly. The server logs nothing for them, but each uses a transaction id.
    rows: usize,
    /// The time for trying rows singly, which matters if a trigger waits for a lock.
    time: Duration,
}

impl Budget {
    /// For rows that are not known to fail.
    pub(super) fn for_first_attempts() -> Self {
        Self { statements: 10, rows: 500, time: Duration::from_secs(2) }
    }

    /// For rows that have failed before. Once their cause is removed, they need none of it.
    pub(super) fn for_retries() -> Self {
        Self { statements: 4, rows: 25, time: Duration::from_secs(1) }
    }

    pub(super) fn allows_statement(&self) -> bool {
        self.statements > 0
    }

    pub(super) fn allows_single_rows(&self) -> bool {
        self.rows > 0 && !self.time.is_zero()
    }

    pub(super) fn count_failed_statement(&mut self) {
        self.statements = self.statements.saturating_sub(1);
    }

    pub(super) fn count_single_rows(&mut self, failed: usize, elapsed: Duration) {
        self.rows = self.rows.saturating_sub(failed);
        self.time = self.time.saturating_sub(elapsed);
    }
}
