//! Compares a running session with the result of each periodic check.

use std::time::Duration;

use super::{SlotStream, TABLES_CHANGED};
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight::inspect::Inspection;
use crate::source::wal::visibility::PassedCommits;

impl SlotStream {
    /// Returns an error if [`Self::followed_tables`] is out of date. The session must then end without
    /// acknowledging, so that the next one reads the same WAL with the right tables.
    pub fn tables_changed(&self, inspection: &Inspection) -> Option<Error> {
        let current = inspection.coverage.as_ref()?;
        let same = self.session.coverage.as_ref().is_some_and(|initial| initial.has_same_tables(current));
        (!same).then(|| Error::Outage(TABLES_CHANGED.into()))
    }

    /// How long the caller has waited for frames while no byte has arrived.
    pub fn silence(&self) -> Duration {
        self.watchdog.so_far().min(self.since_last_byte())
    }

    /// The time since the last byte was read. Unlike [`Self::silence`], it also grows while the relay has no room for frames.
    pub fn since_last_byte(&self) -> Duration {
        self.receiver.arrivals().since_last_byte()
    }

    /// A number that grows while a large row or block is arriving.
    pub fn partial_reads(&self) -> u64 {
        self.receiver.arrivals().partial_reads()
    }

    /// Returns an error if the walsender has sent data and no byte has arrived for `wal_sender_timeout`. Call
    /// it after each [`check`](crate::preflight::check).
    ///
    /// Silence alone proves nothing, because a server that receives regular status updates sends no
    /// keepalives. The check needs `pg_read_all_stats`. Without it, [`check`](crate::preflight::check) notices once the server
    /// ends the session.
    pub fn dead_link(&self, inspection: &Inspection) -> Option<Error> {
        let sent = inspection.slot.as_ref().and_then(|slot| slot.sent_lsn)?;
        let arrived = self.receiver.arrivals().position();
        (sent > arrived && self.silence() > self.watchdog.limit).then(|| {
            Error::Outage(
                format!("the server has sent up to {sent}, but nothing arrived after {arrived}").into(),
            )
        })
    }

    /// Makes the stream use the connection of a successful check, because its own may have been lost.
    pub fn use_connection(&self, admin: &Admin) {
        self.session.connection.send_replace(admin.clone());
    }

    /// Adapts the session to `synchronous_standby_names`. Call it after each check, with `None` if that has failed.
    pub fn on_checked(&mut self, inspection: Option<&Inspection>) {
        self.receiver
            .status()
            .set_in_quorum(inspection.is_some_and(|found| found.standbys.relay_is_in_quorum()));
        if let Some(inspection) = inspection {
            self.visibility.watch_commits(&self.session.admin(), &inspection.standbys);
        }
    }

    /// The transactions that a check must find visible if it starts now.
    pub fn passed_commits(&self) -> PassedCommits {
        self.visibility.passed.clone()
    }

    /// Call this when a check has found the result of [`Self::passed_commits`] visible.
    pub fn on_visible(&mut self, commits: &PassedCommits) {
        self.visibility.on_visible(commits);
    }

    /// Says why the stream has been unable to pass on a commit for longer than `limit`, if that is the case.
    pub fn describe_held_commit(&self, limit: Duration) -> Option<String> {
        self.visibility.describe_held_commit(limit)
    }
}
