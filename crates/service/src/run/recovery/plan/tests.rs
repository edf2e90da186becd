use futures_util::FutureExt as _;
use postrider_postgres::Error;

use super::*;
use crate::run::recovery::{Database, drive};

const RUN: Policy = Policy::Run { source: Source::Wal, auto: false };
const AUTO: Policy = Policy::Run { source: Source::Wal, auto: true };
const TO_POLLING: Policy = Policy::Switch(Source::Polling);
const GAP: Gaps = Gaps { end: Some(7), has_replaced_slot: true, has_added_table: false, are_restored: false };

/// A database that performs steps on its facts. The process crashes after `steps_left` of them.
struct Model {
    facts: Facts,
    steps: Vec<Step>,
    steps_left: usize,
    probably_delivered: u64,
}

impl Database for Model {
    async fn observe(&mut self) -> Result<Facts, Error> {
        if self.steps_left == 0 { Err(Error::Outage("crashed".into())) } else { Ok(self.facts) }
    }

    async fn perform(&mut self, step: Step) -> Result<Outcome, Error> {
        self.steps_left -= 1;
        self.steps.push(step);
        let facts = &mut self.facts;
        match step {
            Step::Measure => {
                return Ok(Outcome::Measured { rows: 2000, probably_delivered: self.probably_delivered });
            }
            Step::RecordGap => facts.gaps = Some(GAP),
            Step::RecordSkippedEvents => {
                (facts.gaps, facts.problem, facts.skips_events) = (Some(GAP), None, false);
            }
            Step::Adopt => {
                if facts.promotion.take() != Some(Promotion::Proven) {
                    facts.gaps = Some(GAP);
                }
                facts.problem = None;
            }
            Step::DropSlot => (facts.slot, facts.problem) = (Slot::Missing, Some(Reason::NoSlot)),
            Step::Prepare(_) => {
                (facts.slot, facts.problem, facts.promotion) = (Slot::Readable, None, None);
                (facts.gaps, facts.backfill, facts.skips_events) = (Some(GAP), Some(Backfill::Unsent), false);
            }
            Step::RecordSource(source) => *facts = Facts { at: facts.at, ..Facts::healthy(source) },
            Step::CopyToPolling => *facts = Facts { at: facts.at, ..Facts::healthy(Source::Polling) },
            Step::FinishBackfill => (facts.gaps, facts.backfill) = (None, None),
            _ => {}
        }
        Ok(Outcome::Done)
    }
}

impl Model {
    fn new(facts: Facts) -> Self {
        Self { facts, steps: Vec::new(), steps_left: usize::MAX, probably_delivered: 0 }
    }

    fn run(&mut self, known: &mut Known, policy: Policy) -> Option<Step> {
        drive(self, known, policy).now_or_never().expect("the model never waits").ok()
    }
}

fn broken(slot: Slot, problem: Reason) -> Facts {
    Facts { slot, problem: Some(problem), ..Facts::healthy(Source::Wal) }
}

#[test]
fn each_situation_takes_its_steps() {
    use Step::{
        Adopt, AdvanceSlot, Done, DropSlot, FinishBackfill, Lock, Measure, Prepare, RecordGap, RecordSource,
        SendBackfill, StandBy, Stop, Stream, SwitchSource, WaitForProof,
    };
    let healthy = Facts::healthy(Source::Wal);
    let (missing, lost) =
        (broken(Slot::Missing, Reason::NoSlot), broken(Slot::Invalidated, Reason::SlotLost));
    let moved = broken(Slot::Readable, Reason::SlotReplaced);
    let skipping = Facts { skips_events: true, ..moved };
    let gap = Facts { gaps: Some(GAP), ..healthy };
    let (reader, blocked) = (Holder::Reading(1), |is_settled| Holder::Blocked { pid: 1, is_settled });
    let held = |facts, holder| Facts { holder: Some(holder), ..facts };
    let (in_place, keep, replace) =
        (Prepare(SlotRepair::None), Prepare(SlotRepair::Keep), Prepare(SlotRepair::Replace));
    let cases: &[(Facts, Policy, &[Step])] = &[
        (healthy, RUN, &[Stream]),
        (held(healthy, reader), RUN, &[StandBy(reader)]),
        (Facts::healthy(Source::Polling), RUN, &[SwitchSource]),
        (gap, RUN, &[Stream]),
        (gap, AUTO, &[Lock, Measure, in_place, SendBackfill]),
        (gap, Policy::Recover, &[Lock, in_place, Done]),
        (held(gap, reader), Policy::Recover, &[StandBy(reader)]),
        (Facts { gaps: Some(Gaps { has_added_table: true, ..GAP }), ..gap }, AUTO, &[Stream]),
        (Facts { gaps: Some(Gaps { are_restored: true, ..GAP }), ..gap }, AUTO, &[Stream]),
        (Facts { backfill: Some(Backfill::Unsent), ..gap }, RUN, &[Stop]),
        (Facts { backfill: Some(Backfill::Sent), ..gap }, AUTO, &[Lock, FinishBackfill, Stream]),
        (missing, RUN, &[Stop]),
        (Facts { has_checkpoint: false, ..missing }, AUTO, &[Stop]),
        (lost, AUTO, &[Lock, Measure, DropSlot, replace, SendBackfill]),
        (lost, Policy::Recover, &[Lock, DropSlot, replace, Done]),
        (held(moved, reader), RUN, &[Lock, RecordGap, Stop]),
        (moved, AUTO, &[Lock, Adopt, Measure, in_place, SendBackfill]),
        (moved, Policy::Recover, &[Lock, keep, Done]),
        (moved, Policy::Adopt, &[Lock, Adopt, Done]),
        (Facts { promotion: Some(Promotion::Proven), ..healthy }, RUN, &[Lock, Adopt, Stream]),
        (Facts { promotion: Some(Promotion::Unproven), ..healthy }, RUN, &[WaitForProof]),
        (skipping, RUN, &[Lock, Step::RecordSkippedEvents, Stream]),
        (skipping, AUTO, &[Lock, Step::RecordSkippedEvents, Measure, in_place, SendBackfill]),
        (skipping, Policy::Recover, &[Lock, keep, Done]),
        (broken(Slot::Foreign, Reason::SlotKind), Policy::Recover, &[Stop]),
        (held(healthy, reader), TO_POLLING, &[RecordSource(Source::Polling), Done]),
        (lost, TO_POLLING, &[Step::CopyToPolling, Done]),
        (broken(Slot::Missing, Reason::WalLevel), TO_POLLING, &[Step::CopyToPolling, Done]),
        (held(moved, blocked(true)), Policy::AdoptWhileBlocked, &[Adopt, Done]),
        (held(lost, blocked(true)), Policy::AdoptWhileBlocked, &[Done]),
        (moved, TO_POLLING, &[Stop]),
        (gap, TO_POLLING, &[Stop]),
        (healthy, Policy::Drop, &[DropSlot, Done]),
        (held(healthy, blocked(false)), Policy::Advance, &[StandBy(blocked(false))]),
        (held(healthy, blocked(true)), Policy::Advance, &[AdvanceSlot, Done]),
    ];
    for &(facts, policy, expected) in cases {
        let mut model = Model::new(facts);
        let end = model.run(&mut Known::default(), policy);
        model.steps.extend(end);
        assert_eq!(model.steps, expected, "{policy:?} on {facts:?}");
    }
}

#[test]
fn an_unproven_promotion_becomes_a_gap_after_the_grace_period() {
    let mut model = Model::new(Facts { promotion: Some(Promotion::Unproven), ..Facts::healthy(Source::Wal) });
    let mut known = Known::default();
    assert_eq!(model.run(&mut known, RUN), Some(Step::WaitForProof));
    model.facts.at += PROOF_GRACE;
    assert_eq!((model.run(&mut known, RUN), model.facts.gaps), (Some(Step::Stream), Some(GAP)));
}

#[test]
fn an_excessive_recovery_is_measured_once_and_leaves_the_gap_open() {
    let facts = Facts { gaps: Some(GAP), ..Facts::healthy(Source::Wal) };
    let (mut model, mut known) = (Model { probably_delivered: 2000, ..Model::new(facts) }, Known::default());
    for _ in 0..2 {
        assert_eq!(model.run(&mut known, AUTO), Some(Step::Stream));
    }
    assert_eq!((&*model.steps, model.facts), (&[Step::Lock, Step::Measure][..], facts));
}

#[test]
fn a_partial_recovery_is_completed_once_its_transactions_have_ended() {
    let (mut facts, mut known) = (Facts { gaps: Some(GAP), ..Facts::healthy(Source::Wal) }, Known::default());
    known.note(Step::Prepare(SlotRepair::None), Outcome::Partial(7), &facts);
    assert_eq!(wanted_step(&facts, &known, AUTO), Step::Stream);
    facts.ended_below = 7;
    assert_eq!(wanted_step(&facts, &known, AUTO), Step::Measure);
}

/// Seeded situations, each with a policy.
fn situations() -> impl Iterator<Item = (Facts, Policy)> {
    let mut random = fastrand::Rng::with_seed(42);
    let states = [
        Facts::healthy(Source::Wal),
        broken(Slot::Missing, Reason::NoSlot),
        broken(Slot::Invalidated, Reason::SlotLost),
        broken(Slot::Invalidated, Reason::NoPublication),
        broken(Slot::Readable, Reason::SlotReplaced),
        broken(Slot::Readable, Reason::SlotElsewhere),
        broken(Slot::Readable, Reason::PublicationReplaced),
        broken(Slot::Readable, Reason::NoTable),
        broken(Slot::Foreign, Reason::SlotKind),
        broken(Slot::Foreign, Reason::SlotLost),
    ];
    let policies = [
        RUN,
        AUTO,
        TO_POLLING,
        Policy::SendBackfill,
        Policy::Recover,
        Policy::Adopt,
        Policy::Drop,
        Policy::Advance,
    ];
    (0..5000).map(move |_| {
        let facts = Facts {
            holder: (random.u8(..4) == 0).then_some(Holder::Reading(1)),
            backfill: random.choice([None, None, Some(Backfill::Unsent), Some(Backfill::Sent)]).flatten(),
            gaps: random.bool().then_some(GAP),
            has_checkpoint: random.u8(..4) > 0,
            ..states[random.usize(..states.len())]
        };
        (facts, policies[random.usize(..policies.len())])
    })
}

#[test]
fn a_crash_after_any_step_reaches_the_same_end() {
    for (facts, policy) in situations() {
        let mut whole = Model::new(facts);
        assert!(whole.run(&mut Known::default(), policy).is_some(), "{policy:?} does not end on {facts:?}");
        for steps_left in 1..=whole.steps.len() {
            let mut model = Model { steps_left, ..Model::new(facts) };
            assert_eq!(model.run(&mut Known::default(), policy), None);
            model.steps_left = usize::MAX;
            model.run(&mut Known::default(), policy);
            assert_eq!(
                model.facts, whole.facts,
                "{policy:?} crashed after {steps_left} of {:?}",
                whole.steps
            );
        }
    }
}

#[test]
fn a_readable_slot_is_dropped_only_on_request_and_a_foreign_one_is_never_touched() {
    for (facts, policy) in situations() {
        let mut model = Model::new(facts);
        model.run(&mut Known::default(), policy);
        let is_allowed = |step: &Step| match (facts.slot, step) {
            (Slot::Foreign, _) | (Slot::Readable, Step::CopyToPolling) => false,
            (Slot::Readable, Step::RecordSource(_)) => {
                facts.problem == Some(Reason::NoTable) || (facts.problem, facts.gaps) == (None, None)
            }
            (_, Step::Lock | Step::RecordGap | Step::RecordSource(_) | Step::CopyToPolling) => true,
            _ if facts.holder.is_some() => false,
            (Slot::Readable, Step::DropSlot | Step::Prepare(SlotRepair::Replace)) => policy == Policy::Drop,
            _ => true,
        };
        assert!(model.steps.iter().all(is_allowed), "{policy:?} on {facts:?}: {:?}", model.steps);
    }
}
