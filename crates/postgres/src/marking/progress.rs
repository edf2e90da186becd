//! Finds the rows that no relay still has to read or to send.

use super::table::Table;
use crate::error::Error;
use crate::prune::delivered::{
    DeliveredXid, Limits, published_xid, published_xid_after_stop, quarantined_rows_among,
};
use crate::sql::quote::literal;

/// How far the relays have come. It is read at most once in a pass, and only on demand, because that writes WAL and waits.
#[derive(Default)]
pub(super) struct RelayProgress {
    limits: Option<Limits>,
    /// The point of the session's previous pass that needed one.
    earlier: Option<DeliveredXid>,
    /// The relay has stopped, so there is no use in waiting for it.
    has_stopped: bool,
}

impl RelayProgress {
    pub(super) fn begin_pass(&mut self, has_stopped: bool) {
        self.earlier = self.limits.take().map(|limits| limits.point).or(self.earlier);
        self.has_stopped = has_stopped;
    }

    /// An SQL condition that holds if every relay has passed the row `o`, and none has an undelivered event for it.
    pub(super) async fn finished_rows(&mut self, table: &Table<'_>) -> Result<String, Error> {
        let Table { admin, target, outbox, .. } = table;
        let limits = if let Some(limits) = &self.limits {
            limits
        } else {
            let point = if self.has_stopped {
                published_xid_after_stop(admin, target, self.earlier).await?
            } else {
                published_xid(admin, target).await?
            };
            self.limits.insert(Limits::read(admin, target, point).await?)
        };
        // Check again, because the wait for the relays can take seconds.
        table.require_trusted_code().await?;
        // A stored event that has the table's current key is matched by that key, and any other by its id.
        let (among, has_key) = match &table.key {
            Some(key) => {
                let among = format!(
                    "q.replay_id is null and (q.row_key -> 'key' is null or q.row_key ->> 'table' = {} and not {})",
                    literal(&key.columns.table),
                    key.describes_sql("q.row_key")
                );
                (among, key.is_named_in("quarantine", "true"))
            }
            None => ("true".to_owned(), "false".to_owned()),
        };
        let passed = limits.passed_rows(admin, outbox).await?.condition;
        let has_id = quarantined_rows_among(admin, outbox, limits, &among).await?;
        Ok(format!("({passed} and not ({has_key} or {has_id}))"))
    }
}
