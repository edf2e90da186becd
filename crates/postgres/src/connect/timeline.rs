//! Identifies a primary by its cluster and timeline, and remembers the highest timeline of each cluster.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

use super::client::SqlClient;

/// A running primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Primary {
    pub(crate) system_identifier: i64,
    pub(crate) timeline: i32,
    /// Distinguishes two servers on the same timeline from one server with two addresses.
    pub(crate) started: String,
}

impl Primary {
    /// Returns `None` for a standby, and if the WAL functions are unavailable.
    pub(crate) async fn read(client: &SqlClient) -> Result<Option<Self>, tokio_postgres::Error> {
        let query = "
            select (select system_identifier from pg_control_system()),
              ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer,
              pg_postmaster_start_time()::text
            where not pg_is_in_recovery()";
        let rows = match client.query_typed(query, &[]).await {
            // Polling and the inbox work without these functions, which may be revoked or disabled by the provider.
            Err(error)
                if error.code().is_some_and(|code| ["42501", "55000", "0A000"].contains(&code.code())) =>
            {
                return Ok(None);
            }
            rows => rows?,
        };
        Ok(rows.first().map(|row| Self {
            system_identifier: row.get(0),
            timeline: row.get(1),
            started: row.get(2),
        }))
    }

    /// Whether this primary is on a higher timeline of the same cluster.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        self.system_identifier == other.system_identifier && self.timeline > other.timeline
    }

    pub(crate) fn has_timeline_of(&self, other: &Self) -> bool {
        (self.system_identifier, self.timeline) == (other.system_identifier, other.timeline)
    }
}

/// Which timelines a connection may reach.
#[derive(Clone, Default)]
pub(crate) struct Timelines {
    /// The highest timeline seen for each system identifier. Clones share it.
    highest: Arc<Mutex<HashMap<i64, i32>>>,
    /// Whether a login has found the WAL functions unavailable. Clones share it.
    pub(super) is_unreadable: Arc<AtomicBool>,
    /// Set while the address of the latest session keeps leading to another primary. Clones share it.
    stray_address: Arc<Mutex<Option<String>>>,
    /// If set, only this cluster and timeline are accepted.
    pub(crate) pinned: Option<Primary>,
}

impl Timelines {
    /// Records the timeline of `primary` and returns the highest one of its cluster.
    pub(crate) fn record(&self, primary: &Primary) -> i32 {
        let mut timelines = self.highest.lock().unwrap_or_else(PoisonError::into_inner);
        let highest = timelines.entry(primary.system_identifier).or_default();
        *highest = primary.timeline.max(*highest);
        *highest
    }

    pub(super) fn stray_address(&self) -> Option<String> {
        self.stray_address.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_stray_address(&self, problem: Option<String>) {
        *self.stray_address.lock().unwrap_or_else(PoisonError::into_inner) = problem;
    }
}
