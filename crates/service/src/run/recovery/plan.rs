//! Decides the next step of connecting or recovering.
//!
//! `next_step` takes what the server reports, what the process remembers and a policy, and returns one step.
//! `Facts::of` builds the first of these from the results of the queries. `drive` inspects, decides and performs until
//! a step is final. `run`, `recover`, `init --source` and `slot adopt`, `drop` and `advance` differ only in their
//! policy.
//!
//! | The server reports | `run` without `recover.auto` | `run` | `recover` | `init --source` |
//! | --- | --- | --- | --- | --- |
//! | Another consumer's slot | stop | stop | stop | stop |
//! | A promotion | wait for proof, adopt | the same | copy, unless it is proven | stop, unless it is proven |
//! | A slot that skips events | record a gap | the same | keep it, copy | record a gap, stop |
//! | No slot | stop | measure, create it, copy | create it, copy | copy, switch |
//! | An invalidated slot | stop | measure, drop it | drop it | copy, switch |
//! | A slot that another client moved | record a gap, stop | adopt with a gap | keep it, copy | stop |
//! | A missing or replaced publication | stop | stop | keep a readable slot, copy | stop if the slot is readable |
//! | Copied rows that are unsent | stop | send, close their gaps | the same | stop |
//! | A gap of a restored database or an added table | stream | stream | copy | stop |
//! | Another gap | stream | measure, copy | copy | stop |
//! | Nothing wrong | stream | stream | done | switch |
//!
//! A recovery takes an advisory lock before its first change, and stands by while another process has the slot. An
//! automatic one has further conditions, including a checkpoint from this cluster.

use std::time::{Duration, Instant};

use postrider_postgres::{Reason, SlotRepair, Source};

use super::facts::{Backfill, Facts, Gaps, Holder, Promotion, Slot};

/// How long a relay that cannot prove a promoted slot complete waits before it records a gap. The relay that was
/// active may have the proof, and reconnects several times within this period.
const PROOF_GRACE: Duration = Duration::from_secs(2);
/// The pause after an automatic recovery has failed for a reason that needs an operator. Each attempt interrupts the
/// stream.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// What the caller wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Deliver events.
    Run {
        /// The source to deliver from.
        source: Source,
        /// The value of `recover.auto`.
        auto: bool,
    },
    /// Send the copied rows of a backfill, and nothing else.
    SendBackfill,
    /// `postrider recover`, up to copying the rows.
    Recover,
    /// `postrider slot adopt`.
    Adopt,
    /// A relay that waits at a transaction which the server cannot send has found its slot moved. It must not stop,
    /// because the slot no longer holds its outstanding events.
    AdoptWhileBlocked,
    /// `postrider slot drop`.
    Drop,
    /// `postrider slot advance`.
    Advance,
    /// `postrider init --source`, if it names another source than the recorded one.
    Switch(Source),
}

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Take the lock that keeps other processes from changing the slot or its record.
    Lock,
    /// Record that another client has moved the slot.
    RecordGap,
    /// Wait until the slot decodes again, and record what it skips as a gap.
    RecordSkippedEvents,
    /// Record the slot as it is, with a gap unless it is known to skip nothing.
    Adopt,
    /// Count how many of the rows to recover were probably delivered before.
    Measure,
    /// Drop the slot.
    DropSlot,
    /// Move the slot forward without delivering its events.
    AdvanceSlot,
    /// Repair the slot and copy the missed rows.
    Prepare(SlotRepair),
    /// Delete the copies and close their gaps.
    FinishBackfill,
    /// Pause the writers until the recorded source has delivered everything, and record this one.
    RecordSource(Source),
    /// Pause the writers, copy the rows that a lost slot has missed, and record the polling source.
    CopyToPolling,

    /// Read events from the source.
    Stream,
    /// Hold the slot without reading it, and send the copied rows.
    SendBackfill,
    /// Wait until the other holder has released the slot.
    StandBy(Holder),
    /// Give another relay the time to prove that a promoted slot skips nothing.
    WaitForProof,
    /// Continue with the source that is now recorded.
    SwitchSource,
    /// A command has nothing more to do.
    Done,
    /// An operator must act.
    Stop,
}

impl Step {
    /// Whether the step ends the loop and is left to its caller.
    pub(crate) fn is_final(self) -> bool {
        matches!(
            self,
            Self::Stream
                | Self::SendBackfill
                | Self::StandBy(_)
                | Self::WaitForProof
                | Self::SwitchSource
                | Self::Done
                | Self::Stop
        )
    }
}

/// How a step has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// The result of [`Step::Measure`].
    Measured {
        rows: u64,
        probably_delivered: u64,
    },
    /// An automatic recovery has copied only the committed rows, because transactions below this end of the gaps are open.
    Partial(u64),
    /// An automatic step has met a problem that needs an operator.
    Failed,
}

impl Outcome {
    /// Whether a recovery would resend far more than the gap can hold. A hundred duplicates are not worth a manual step.
    pub(crate) fn is_excessive(self) -> bool {
        matches!(self, Self::Measured { rows, probably_delivered }
            if probably_delivered >= 100 + 4 * rows.saturating_sub(probably_delivered))
    }
}

/// How much `recover.auto` may do at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Automation {
    /// The setting is off.
    Off,
    /// A recovery has failed recently. The relay streams and sends copied rows, but neither begins nor finishes a recovery.
    Paused,
    /// The present recovery is left to an operator, because it is excessive or includes the history of an added table or
    /// a restored database. Or its rest waits for open transactions. The relay sends rows that are already copied, and closes
    /// their gaps.
    Declined,
    /// The relay may also begin a recovery.
    Allowed,
}

/// What the process remembers. Forgetting it never loses an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Known {
    /// When the wait of [`PROOF_GRACE`] began.
    unproven_since: Option<Instant>,
    failed_at: Option<Instant>,
    /// The problem and the gaps of a recovery that was left to an operator for its size.
    excessive: Option<(Option<Reason>, Option<Gaps>)>,
    /// See [`Outcome::Partial`].
    partial: Option<u64>,
    attempt: Attempt,
}

/// What the current run of the loop has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent steps")]
struct Attempt {
    has_lock: bool,
    has_measured: bool,
    has_dropped: bool,
    /// The step that a command exists for has been performed.
    is_complete: bool,
}

impl Known {
    pub(super) fn start_attempt(&mut self) {
        self.attempt = Attempt::default();
    }

    /// Remembers that `step` was taken because of `facts`.
    pub(super) fn note(&mut self, step: Step, outcome: Outcome, facts: &Facts) {
        match (step, outcome) {
            (_, Outcome::Failed) => self.failed_at = Some(facts.at),
            (_, Outcome::Partial(end)) => self.partial = Some(end),
            (Step::Lock, _) => self.attempt.has_lock = true,
            (Step::Measure, _) if outcome.is_excessive() => {
                self.excessive = Some((facts.problem, facts.gaps));
            }
            (Step::Measure, _) => self.attempt.has_measured = true,
            (Step::WaitForProof, _) => self.unproven_since = self.unproven_since.or(Some(facts.at)),
            (Step::Adopt | Step::AdvanceSlot | Step::Prepare(_), _) => self.attempt.is_complete = true,
            (Step::DropSlot, _) => self.attempt.has_dropped = true,
            _ => {}
        }
        if facts.promotion.is_none() {
            self.unproven_since = None;
        }
    }

    /// Whether `recover.auto` applies at the moment.
    pub(super) fn may_recover(&self, policy: Policy, now: Instant) -> bool {
        matches!(policy, Policy::Run { auto: true, .. })
            && self.failed_at.is_none_or(|at| now.saturating_duration_since(at) >= RETRY_AFTER)
    }

    fn automation(&self, policy: Policy, facts: &Facts) -> Automation {
        if !matches!(policy, Policy::Run { auto: true, .. }) {
            Automation::Off
        } else if !self.may_recover(policy, facts.at) {
            Automation::Paused
        } else if facts.gaps.is_some_and(|gaps| gaps.has_added_table || gaps.are_restored)
            || self.excessive == Some((facts.problem, facts.gaps))
            || self.awaits_transactions(facts)
        {
            Automation::Declined
        } else {
            Automation::Allowed
        }
    }

    /// Whether the committed rows of the gaps were copied, and the transactions that may have further ones are still open.
    fn awaits_transactions(&self, facts: &Facts) -> bool {
        let end = facts.gaps.and_then(|gaps| gaps.end).filter(|_| facts.problem.is_none());
        end.is_some_and(|end| self.partial == Some(end) && facts.ended_below < end)
    }

    /// An automatic recovery first measures whether it would be excessive.
    fn once_measured(&self, step: Step) -> Step {
        if self.attempt.has_measured { step } else { Step::Measure }
    }
}

/// The next step. Whatever the policy wants, nothing is changed on a slot that is not ours or that another process has.
pub(crate) fn next_step(facts: &Facts, known: &Known, policy: Policy) -> Step {
    let step = wanted_step(facts, known, policy);
    if step.is_final() {
        return step;
    }
    let holder = facts.holder.filter(|holder| match (policy, holder) {
        // A switch needs the running relay. A blocked relay is itself the holder, and waits for the other two commands.
        (Policy::Switch(_) | Policy::AdoptWhileBlocked, _)
        | (Policy::Drop, Holder::Blocked { .. })
        | (Policy::Advance, Holder::Blocked { is_settled: true, .. }) => false,
        // The client that has moved the slot may still be reading it.
        _ => step != Step::RecordGap,
    });
    // A polling relay has the lease instead, a switch locks the tables, the server serializes dropping and advancing, and
    // a blocked relay has a lock of its own.
    let needs_lock = facts.source == Source::Wal
        && !matches!(policy, Policy::Drop | Policy::Advance | Policy::Switch(_) | Policy::AdoptWhileBlocked);
    match holder {
        Some(holder) => Step::StandBy(holder),
        None if needs_lock && !known.attempt.has_lock => Step::Lock,
        None => step,
    }
}

/// The step that the policy calls for if no other process is in the way.
pub(crate) fn wanted_step(facts: &Facts, known: &Known, policy: Policy) -> Step {
    match policy {
        Policy::Run { source, .. } if source != facts.source => Step::SwitchSource,
        _ if facts.slot == Slot::Foreign => Step::Stop,
        Policy::Run { .. } => run(facts, known, known.automation(policy, facts)),
        Policy::SendBackfill => send_backfill(facts, known),
        _ if known.attempt.is_complete => Step::Done,
        Policy::Recover => recover(facts),
        Policy::Adopt => match facts.problem {
            None => Step::Done,
            Some(Reason::SlotReplaced | Reason::SlotElsewhere) => Step::Adopt,
            Some(_) => Step::Stop,
        },
        Policy::AdoptWhileBlocked if facts.problem == Some(Reason::SlotReplaced) => Step::Adopt,
        Policy::AdoptWhileBlocked => Step::Done,
        Policy::Drop if known.attempt.has_dropped => Step::Done,
        Policy::Drop | Policy::Advance if facts.slot == Slot::Missing => Step::Stop,
        Policy::Drop => Step::DropSlot,
        Policy::Advance => Step::AdvanceSlot,
        Policy::Switch(source) => switch(facts, source),
    }
}

fn run(facts: &Facts, known: &Known, automation: Automation) -> Step {
    if let Some(step) = follow_promotion(facts, known) {
        return step;
    }
    match facts.problem {
        None => run_with_usable_source(facts, known, automation),
        Some(_) if facts.skips_events => Step::RecordSkippedEvents,
        Some(Reason::NoSlot | Reason::SlotLost | Reason::SlotReplaced | Reason::SlotElsewhere) => {
            run_with_unusable_slot(facts, known, automation)
        }
        Some(_) => Step::Stop,
    }
}

/// The source is usable. Rows that are already copied come first, then the gaps, and then the stream.
fn run_with_usable_source(facts: &Facts, known: &Known, automation: Automation) -> Step {
    use Automation::{Allowed, Declined, Off, Paused};
    match (facts.backfill, automation) {
        (Some(Backfill::Unsent), Off) => Step::Stop,
        (Some(Backfill::Unsent), Paused | Declined | Allowed) => unless_held(facts, Step::SendBackfill),
        (Some(Backfill::Sent), Declined | Allowed) => Step::FinishBackfill,
        (Some(Backfill::Sent), Off | Paused) | (None, Off | Paused | Declined) => {
            unless_held(facts, Step::Stream)
        }
        (None, Allowed) => match facts.gaps {
            Some(_) => known.once_measured(Step::Prepare(SlotRepair::None)),
            None => unless_held(facts, Step::Stream),
        },
    }
}

/// The slot is missing, invalidated or not the recorded one.
fn run_with_unusable_slot(facts: &Facts, known: &Known, automation: Automation) -> Step {
    // Without a checkpoint, the database may be a copy that is not meant to publish, so nothing is changed.
    if facts.source == Source::Wal && facts.has_checkpoint {
        if automation == Automation::Allowed {
            return match facts.problem {
                Some(Reason::NoSlot | Reason::SlotLost) => known.once_measured(repair_slot(facts)),
                _ => Step::Adopt,
            };
        }
        // The relay cannot run, but `prune` must learn what the slot has skipped.
        let is_recorded = facts.gaps.is_some_and(|gaps| gaps.has_replaced_slot);
        if facts.problem == Some(Reason::SlotReplaced) && !is_recorded {
            return Step::RecordGap;
        }
    }
    // While another relay is recovering the slot, it is missing or does not match its record.
    if automation == Automation::Off { Step::Stop } else { unless_held(facts, Step::Stop) }
}

fn unless_held(facts: &Facts, step: Step) -> Step {
    facts.holder.map_or(step, Step::StandBy)
}

fn send_backfill(facts: &Facts, known: &Known) -> Step {
    follow_promotion(facts, known).unwrap_or(match (facts.problem, facts.backfill) {
        (Some(_), _) => Step::Stop,
        (None, Some(Backfill::Unsent)) => unless_held(facts, Step::SendBackfill),
        (None, _) => Step::Done,
    })
}

fn follow_promotion(facts: &Facts, known: &Known) -> Option<Step> {
    let has_waited =
        known.unproven_since.is_some_and(|since| facts.at.saturating_duration_since(since) >= PROOF_GRACE);
    Some(match facts.promotion? {
        Promotion::Unproven if !has_waited => Step::WaitForProof,
        Promotion::Unproven | Promotion::Proven => Step::Adopt,
    })
}

fn recover(facts: &Facts) -> Step {
    match (facts.source, facts.problem) {
        (_, None) if facts.backfill.is_some() => Step::SendBackfill,
        (_, None) if facts.gaps.is_none() => Step::Done,
        (_, None) | (Source::Polling, Some(Reason::PublicationWithoutTable)) => {
            Step::Prepare(SlotRepair::None)
        }
        (
            Source::Wal,
            Some(
                Reason::NoSlot
                | Reason::SlotLost
                | Reason::SlotReplaced
                | Reason::SlotElsewhere
                | Reason::NoPublication
                | Reason::PublicationReplaced
                | Reason::PublicationYounger,
            ),
        ) => repair_slot(facts),
        (_, Some(_)) => Step::Stop,
    }
}

/// A switch ends with dropping the slot, so whatever a readable slot may have skipped is recovered first.
fn switch(facts: &Facts, source: Source) -> Step {
    match (facts.problem, recover(facts)) {
        _ if facts.source == source => Step::Done,
        _ if facts.backfill == Some(Backfill::Unsent) => Step::Stop,
        (None, _) if facts.gaps.is_some() => Step::Stop,
        (_, Step::Prepare(SlotRepair::Keep)) => Step::Stop,
        // Lowering wal_level requires dropping the slot, and the switch installs what the schema lacks.
        (Some(Reason::WalLevel | Reason::NoSchema), _)
        | (_, Step::DropSlot | Step::Prepare(SlotRepair::Replace))
            if source == Source::Polling && facts.slot != Slot::Readable =>
        {
            Step::CopyToPolling
        }
        _ => Step::RecordSource(source),
    }
}

/// A readable slot is kept, because it may hold the only copy of events whose rows have been deleted.
fn repair_slot(facts: &Facts) -> Step {
    match facts.slot {
        Slot::Readable => Step::Prepare(SlotRepair::Keep),
        Slot::Invalidated => Step::DropSlot,
        Slot::Missing => Step::Prepare(SlotRepair::Replace),
        Slot::Foreign => Step::Stop,
    }
}

#[cfg(test)]
mod tests;
