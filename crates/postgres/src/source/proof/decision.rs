//! Decides the next step of a slot's check, without I/O.
//!
//! A healthy slot has its snapshot at the first WAL record, so the check begins with a peek at that record. Only if that does not
//! settle the question does a second peek read up to the delivered position.
//!
//! A peek has a time limit only while nothing suggests that the slot skips events. Reaching the limit is no evidence, and a
//! check that is repeated with the same limit would fail in the same way. A suspect slot is therefore read to the end.

use crate::source::peek::{End, Snapshot};

/// What is known about the slot before any peek.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Facts {
    /// The server was promoted since a relay last used the slot.
    pub(super) is_promoted: bool,
    /// This server has synchronized the slot itself. It keeps such a slot only if that has a consistent snapshot.
    pub(super) is_synchronized: bool,
    /// A former primary may have written WAL with too low a `wal_level`, which the server would not have noticed.
    pub(super) has_unread_timeline: bool,
    /// Another session is reading the slot.
    pub(super) is_held: bool,
    /// The slot still starts where it did when it was recorded. If that is where it was created, the creation has waited for the
    /// transactions that the snapshot misses.
    pub(super) is_new: bool,
    /// Postrider has noted that it created the slot. Any other slot may have been moved or copied before it was recorded.
    pub(super) is_own: bool,
}

/// How far a peek reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    FirstRecord,
    Delivered,
}

/// The latest peek and its result.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peeked {
    pub(super) extent: Extent,
    pub(super) snapshot: Snapshot,
    pub(super) end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Peek with a time limit.
    PeekBriefly(Extent),
    /// Peek for as long as it takes. Such a peek never ends with [`End::TimedOut`].
    PeekPatiently(Extent),
    Proven,
    LacksSnapshot,
    Unproven(Doubt),
    /// Report the peek's error, which can pass, and begin again later.
    Retry,
}

/// Why a check has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    UnreadTimeline,
    Held,
    NoNotice,
    PeekFailed,
}

pub(super) fn first_step(facts: Facts) -> Step {
    match facts {
        Facts { is_promoted: true, is_synchronized: true, .. } => Step::Proven,
        Facts { is_promoted: true, has_unread_timeline: true, .. } => Step::Unproven(Doubt::UnreadTimeline),
        Facts { is_promoted: true, .. } => Step::PeekPatiently(Extent::FirstRecord),
        Facts { is_held: true, .. } => Step::Unproven(Doubt::Held),
        Facts { is_new: true, is_own: true, .. } => Step::Proven,
        _ => Step::PeekBriefly(Extent::FirstRecord),
    }
}

pub(super) fn step_after(facts: Facts, Peeked { extent, snapshot, end }: Peeked) -> Step {
    let is_suspect = facts.is_promoted || snapshot == Snapshot::Incomplete;
    let peek = if is_suspect { Step::PeekPatiently } else { Step::PeekBriefly };
    match (snapshot, end) {
        (Snapshot::Consistent, _) => Step::Proven,
        // A slot that was created beside another slot's reader always loads its snapshot late.
        (Snapshot::LoadedLate, _) if facts.is_new && !facts.is_promoted => Step::Proven,
        (Snapshot::LoadedLate, _) => Step::LacksSnapshot,
        (_, End::Reached) if extent == Extent::FirstRecord => peek(Extent::Delivered),
        // The transaction that the decoder waits for is still open, so the snapshot cannot be complete at any position.
        (Snapshot::Incomplete, End::Reached | End::LockNotAvailable) => Step::LacksSnapshot,
        (Snapshot::Unknown, End::Reached) => Step::Unproven(Doubt::NoNotice),
        (_, End::Busy) => Step::Retry,
        (_, End::TimedOut) if is_suspect => Step::PeekPatiently(extent),
        (_, End::LockNotAvailable | End::Interrupted) if is_suspect => Step::Retry,
        (_, End::TimedOut | End::LockNotAvailable | End::Interrupted | End::Refused) => {
            Step::Unproven(Doubt::PeekFailed)
        }
    }
}

#[cfg(test)]
mod tests;
