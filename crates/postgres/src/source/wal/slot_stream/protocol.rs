//! The methods with which the binary changes the protocol of a running stream.

use postrider_relay::{Frame, Lsn};
use tokio::task::JoinSet;

use super::SlotStream;
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::source::wal::receiver::{End, Receiver};
use crate::source::wal::streamed::{Protocol, StreamedTransactions, followed_oids};
use crate::source::wal::switch::Switch;

/// The task that returns the receiver and the pid of the new walsender.
pub(super) type Switching = JoinSet<Result<(Receiver, i32), Error>>;

#[doc(hidden)]
impl SlotStream {
    /// Whether the error from [`Self::next`] only means that the stream must continue with [`Protocol::AtCommit`].
    pub fn needs_fallback(&self) -> bool {
        matches!(self.ended, Some(End::Doubt(_)))
    }

    /// The position below which every transaction has been read, unless a transaction is being received.
    pub fn position_between_transactions(&self) -> Option<Lsn> {
        self.open.is_none().then_some(self.read)
    }

    /// Makes [`Self::next`] return the frames from [`Self::drain_until_error`] again.
    pub fn put_back(&mut self, frames: Vec<Frame>) {
        self.unread = frames.into();
    }

    /// Starts to replace the walsender with one that uses `protocol`. The stream must be between two transactions, and must not
    /// be read until [`Self::switched`] has returned. `admin` replaces the stream's SQL connection, which may be broken.
    pub fn switch(&mut self, protocol: Protocol, admin: Option<&Admin>) {
        let start = self.position_between_transactions().expect("no transaction is being received");
        if let Some(admin) = admin {
            self.admin = admin.clone();
        }
        let (server, target) = (self.admin.pinned_server(), self.target.clone());
        let outboxes = followed_oids(self.coverage.as_ref());
        let streamed = StreamedTransactions::new(protocol, &self.admin, &target, &outboxes);
        let switch = Switch { server, target, old_pid: self.walsender_pid, protocol, start };
        let (finish_old, report_every) = (self.receiver.finish(), self.report_every);
        self.switching.insert(JoinSet::new()).spawn(async move {
            let (socket, pid) = switch.run(finish_old).await?;
            Ok((Receiver::spawn(socket, report_every, streamed), pid))
        });
    }

    /// Whether [`Self::switched`] has yet to return.
    pub fn is_switching(&self) -> bool {
        self.switching.is_some()
    }

    /// Whether the old walsender can still be read after [`Self::switched`] has failed.
    pub fn can_continue(&self) -> bool {
        self.ended.is_none() && !self.receiver.is_finishing()
    }

    /// Waits for the new walsender, and returns its pid. Cancel safe.
    pub async fn switched(&mut self) -> Result<i32, Error> {
        let result = self.switching.as_mut().expect("a switch has started").join_next().await;
        self.switching = None;
        let (receiver, pid) =
            result.and_then(Result::ok).expect("the task neither panics nor is cancelled")?;
        receiver.continue_reports_of(&self.receiver);
        (self.receiver, self.walsender_pid, self.ended) = (receiver, pid, None);
        Ok(pid)
    }
}
