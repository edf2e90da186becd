//! The problems and risks that `doctor` reports, and those of its checks that a relay also runs.

mod ambiguities;
mod message_ids;
pub mod role;
pub mod takeover;
mod values;

use crate::error::{FatalProblem, Reason};

pub use ambiguities::{ambiguities, new_ambiguities};
pub use message_ids::check_message_ids;
pub use takeover::check_takeover;
pub use values::{check_filter_values, check_further_marks, check_status_values};

/// One problem or risk, with its fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The kind of finding.
    pub cause: FindingCode,
    /// How serious it is.
    pub severity: Severity,
    /// The object and its state.
    pub what: String,
    /// The consequence.
    pub why: String,
    /// The fix, as SQL statements or `postrider` commands in order. Empty if there is nothing to run.
    pub cure: Vec<String>,
}

impl Finding {
    /// A finding with which a relay could not run, or not safely.
    pub fn error(cause: FindingCode, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { cause, severity: Severity::Error, what: what.into(), why: why.into(), cure: Vec::new() }
    }

    /// A finding that puts a running relay at risk.
    pub fn warning(cause: FindingCode, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::error(cause, what, why) }
    }

    /// A finding that is only information.
    pub fn note(cause: FindingCode, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { severity: Severity::Note, ..Self::error(cause, what, why) }
    }

    /// A problem that stops the relay.
    pub fn fatal(problem: FatalProblem) -> Self {
        Self::error(FindingCode::Stop(problem.reason), problem.what, problem.why).fixes(problem.cure)
    }

    /// A problem that makes some commands fail, but does not stop the relay.
    pub fn nonfatal(problem: FatalProblem) -> Self {
        Self { severity: Severity::Warning, ..Self::fatal(problem) }
    }

    /// Appends one step to the fix.
    #[must_use]
    pub fn fix(self, step: impl Into<String>) -> Self {
        self.fixes([step])
    }

    /// Appends any number of steps to the fix.
    #[must_use]
    pub fn fixes(mut self, steps: impl IntoIterator<Item: Into<String>>) -> Self {
        self.cure.extend(steps.into_iter().map(Into::into));
        self
    }
}

/// How serious a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Information only.
    Note,
    /// The relay runs, but is at risk.
    Warning,
    /// The relay could not run, or not safely.
    Error,
}

/// The kind of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FindingCode {
    /// A relay would stop for this reason.
    Stop(Reason),
    /// Some rows may be missing from the stream.
    Gap,
    /// The role may not replicate.
    Replication,
    /// The role lacks a privilege that the relay requires.
    MissingRight,
    /// The role lacks a privilege that only cleanup and slot management need.
    UsefulRight,
    /// Every walsender is in use.
    NoWalsender,
    /// UPDATE or DELETE of outbox rows fails because the table has no replica identity.
    NoReplicaIdentity,
    /// Each DELETE of an outbox row writes the whole row to the WAL.
    FullReplicaIdentity,
    /// `max_slot_wal_keep_size` has no limit.
    KeepUnlimited,
    /// `max_slot_wal_keep_size` covers only a short outage.
    KeepShort,
    /// `wal_sender_timeout` is off or too short.
    SenderTimeout,
    /// `idle_replication_slot_timeout` is set.
    IdleTimeout,
    /// `fsync` or `full_page_writes` is off.
    NotDurable,
    /// The server's clock differs from the local one.
    Clock,
    /// A transaction has been open for a long time.
    OpenTransaction,
    /// A prepared transaction has been pending for a long time.
    PreparedTransaction,
    /// The role cannot see other sessions' transactions.
    HiddenTransactions,
    /// The slot can stream commits that no standby has received.
    AheadOfStandbys,
    /// The slot is not synchronized to standbys.
    NotOnStandbys,
    /// A slot in `synchronized_standby_slots` has no standby, which blocks the stream.
    BlockedByStandby,
    /// `synchronous_standby_names` matches the relay.
    RelayIsSynchronous,
    /// Another host of the connection string is a primary too.
    TwoPrimaries,
    /// Another host of the connection string has no usable copy of the slot.
    StandbySlot,
    /// More than half of the WAL that the slot may keep is used.
    SlotFilling,
    /// The slot retains more WAL than `max_slot_wal_keep_size`.
    SlotOverLimit,
    /// Events of different outbox tables can get the same message id.
    MessageIdCollision,
    /// A column may be a due time that is ignored, or holds due times in a zone that is not known.
    AmbiguousDueTime,
    /// The default of the event time writes local time to a column without a time zone.
    LocalTime,
    /// With marking, a unique index covers only the pending rows.
    PendingIndex,
}
