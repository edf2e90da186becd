//! Deletes old rows from outbox and inbox tables, and tells the periodic tasks when there may be work. The quarantine is
//! pruned in [`crate::quarantine`].

pub(crate) mod cancellations;
pub mod delivered;
mod history;
pub mod inbox;
pub(crate) mod old_rows;
pub mod outbox;
mod partitions;
pub mod rehearsal;
mod remaining;
pub(crate) mod retry;
pub mod survey;
mod unsent;

use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::target::RelayTarget;

pub use cancellations::{prune_cancellations, sweep_cancellations, sweep_timers};
pub use delivered::own_limits;
pub use delivered::{Limits, delivered_xid};
pub use history::{has_run, pruned_until, record_time};
pub use inbox::{inbox_prunable, prune_inbox};
pub use outbox::outbox_prune;
pub use partitions::{check_partitions, oldest_partition};
pub use remaining::age_of_oldest_row;

const ACTIVITY: &str = include_str!("prune/activity.sql");

/// The server's counts of changed rows, which tell a periodic task whether it can find anything new. Only the difference
/// between two readings has a meaning.
///
/// The counts lag by some seconds, and can be reset or turned off. They may therefore postpone a task, but not prevent it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Updated outbox rows.
    pub outbox_updates: i64,
    /// Changes after which a cancellation may be obsolete: deleted outbox rows, and new cancellations.
    pub cancellation_changes: i64,
    /// Changes after which a timer may be obsolete: calls that set or cancel one, and stored events that were sent or changed.
    pub timer_changes: i64,
    /// A value that changes when an outbox table or partition is created, dropped or truncated.
    pub storage: i64,
}

impl Activity {
    /// Reads the totals. This reads only the catalog.
    pub async fn read(admin: &Admin, target: &RelayTarget) -> Result<Self, Error> {
        let tables: Vec<String> = target.tables().iter().map(ToString::to_string).collect();
        let parameters: [Parameter<'_>; 1] = [(&tables, Type::TEXT_ARRAY)];
        let rows = admin
            .query_within("read the statistics", Operation::Relay, QUERY_TIMEOUT, ACTIVITY, &parameters)
            .await?;
        Ok(rows.first().map_or_else(Self::default, |row| Self {
            outbox_updates: row.get("outbox_updates"),
            cancellation_changes: row.get("cancellation_changes"),
            timer_changes: row.get("timer_changes"),
            storage: row.get("storage"),
        }))
    }
}
