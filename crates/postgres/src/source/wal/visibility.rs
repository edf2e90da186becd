//! Holds the stream back until other sessions can see the transaction that is being received.
//!
//! PostgreSQL sends a commit as soon as it is on the local disk. With synchronous replication, other sessions see the
//! transaction as running until the standbys have confirmed it, and a failover in that time can lose it.

mod watcher;

use std::time::Duration;

use postrider_relay::Frame;

use crate::connect::admin::Admin;
use crate::preflight::standbys::StandbyFacts;
use crate::source::wal::decode::{OpenTransaction, Received};
use watcher::CommitWatcher;

/// Passes every message at once, unless the server uses synchronous replication.
#[derive(Default)]
pub(super) struct VisibilityGate {
    /// Present while the server uses synchronous replication.
    commits: Option<CommitWatcher>,
    /// The next message, if its transaction was not visible when it arrived. Nothing overtakes it, not even a keepalive.
    held: Option<Received>,
}

impl VisibilityGate {
    /// Returns the message, unless it is part of a transaction that is not known to be visible.
    ///
    /// `Begin` and `Commit` are never held, because version 14 sends them for the transactions of all other tables too.
    pub(super) fn pass_or_hold(
        &mut self,
        received: Received,
        open: Option<OpenTransaction>,
    ) -> Option<Received> {
        if let (Some(commits), Some(transaction)) = (&self.commits, open)
            && matches!(received.frame, Frame::Change(_) | Frame::Message { transactional: true, .. })
            && !commits.is_visible(transaction)
        {
            self.held = Some(received);
            return None;
        }
        Some(received)
    }

    /// If a message is held, returns it once its transaction is visible. Cancel safe.
    pub(super) async fn release_held(&mut self, open: Option<OpenTransaction>) -> Option<Received> {
        if let (Some(_), Some(commits), Some(transaction)) = (&self.held, &mut self.commits, open) {
            commits.wait_until_visible(transaction).await;
        }
        self.held.take()
    }

    /// Starts or stops waiting for commits to become visible.
    pub(super) fn watch_commits(&mut self, admin: &Admin, standbys: &StandbyFacts) {
        if standbys.has_synchronous() && self.commits.is_none() {
            tracing::info!("synchronous replication is on, so events wait until their commit is visible");
            self.commits = Some(CommitWatcher::spawn(admin));
        } else if !standbys.has_synchronous() && self.commits.take().is_some() {
            tracing::info!("synchronous replication is off, so events are published at once");
        }
    }

    /// Says why the stream has been unable to pass on a commit for longer than `limit`, if that is the case.
    pub(super) fn describe_held_commit(&self, limit: Duration) -> Option<String> {
        self.commits.as_ref()?.describe_stall(limit)
    }

    pub(super) fn is_holding(&self) -> bool {
        self.held.is_some()
    }
}
