//! Released methods of the sources and their checks that the binary does not call.

use std::time::Duration;

use postrider_relay::Lsn;

use crate::preflight::source_kind::OTHER_SOURCE;
use crate::source::wal::walsender::Protocol;
use crate::{Admin, Error, FatalProblem, RelayTarget, SlotStream};

impl SlotStream {
    /// Starts streaming at the slot's position, from the server that `admin` is connected to. Call [`Admin::check`]
    /// first.
    ///
    /// `report_every` is the interval of idle status updates. It is capped at a quarter of
    /// `wal_sender_timeout`.
    pub async fn connect(
        admin: &Admin,
        target: &RelayTarget,
        report_every: Duration,
    ) -> Result<SlotStream, Error> {
        Self::resume(admin, target, report_every, Lsn(0), Protocol::AtCommit).await
    }

    /// The acknowledgement that was last written to the server; 0/0 before the first.
    pub fn last_acknowledged(&self) -> Lsn {
        self.receiver.status().reported()
    }
}

impl FatalProblem {
    /// Whether the only problem is that the database records the other [`Source`](crate::Source).
    pub fn is_other_source(&self) -> bool {
        self.why == OTHER_SOURCE
    }
}
