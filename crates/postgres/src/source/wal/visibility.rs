//! Holds the stream back until other sessions can see the transaction that is being received.
//!
//! PostgreSQL sends a commit as soon as it is on the local disk. With synchronous replication, other sessions see the
//! transaction as running until the standbys have confirmed it, and a failover in that time can lose it.
//!
//! Otherwise a commit becomes visible a moment after it is sent, and the stream does not wait. Each check then proves that the
//! transactions which were passed on before it have become visible, so no position is acknowledged beyond a hidden row.

mod watcher;

use std::time::Duration;

use postrider_relay::Frame;

use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight::standbys::StandbyFacts;
use crate::source::wal::decode::{OpenTransaction, Received};
use watcher::{CommitWatcher, Snapshot};

/// Transactions that the stream has passed on without knowing whether they are visible, in commit order.
#[derive(Clone, Default)]
pub struct PassedCommits(Vec<OpenTransaction>);

impl PassedCommits {
    /// Whether other sessions can see all of them. `admin` must be connected to the walsender's server.
    pub async fn are_visible(&self, admin: &Admin) -> Result<bool, Error> {
        if self.0.is_empty() {
            return Ok(true);
        }
        let snapshot = Snapshot::current(admin).await?;
        Ok(self.0.iter().all(|transaction| snapshot.shows(*transaction)))
    }
}

/// Passes every message at once, unless the server uses synchronous replication.
#[derive(Default)]
pub(super) struct VisibilityGate {
    /// Present while the server uses synchronous replication.
    commits: Option<CommitWatcher>,
    /// The next message, if its transaction was not visible when it arrived. Nothing overtakes it, not even a keepalive.
    held: Option<Received>,
    pub(super) passed: PassedCommits,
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
        if let Some(transaction) = open
            && matches!(received.frame, Frame::Change(_) | Frame::Message { transactional: true, .. })
        {
            match &self.commits {
                Some(commits) if commits.is_visible(transaction) => {}
                Some(_) => {
                    self.held = Some(received);
                    return None;
                }
                None => self.remember(transaction),
            }
        }
        Some(received)
    }

    fn remember(&mut self, transaction: OpenTransaction) {
        if self.passed.0.last() != Some(&transaction) {
            self.passed.0.push(transaction);
        }
    }

    /// Forgets the transactions that a check has found visible.
    pub(super) fn on_visible(&mut self, visible: &PassedCommits) {
        if let Some(last) = visible.0.last() {
            self.passed.0.retain(|transaction| transaction.commit_lsn > last.commit_lsn);
        }
    }

    /// If a message is held, returns it once its transaction is visible. Cancel safe.
    pub(super) async fn release_held(&mut self, open: Option<OpenTransaction>) -> Option<Received> {
        if let Some(transaction) = open.filter(|_| self.held.is_some()) {
            match &mut self.commits {
                Some(commits) => commits.wait_until_visible(transaction).await,
                None => self.remember(transaction),
            }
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
