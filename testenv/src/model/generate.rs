//! Generates seeded sequences, and proposes simpler ones for shrinking.
//!
//! Sequences have few events and two aggregates, so that steps meet on the same event. A step is more likely if it
//! changes something, and if it completes a pair of steps that the run has not applied yet.
//!
//! After a step with several outcomes, the generator continues from the first one. The real system may take another,
//! and the runner then skips the steps that have become impossible.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use anyhow::{Result, anyhow};
use proptest::prelude::{BoxedStrategy, Strategy};
use proptest::sample::select;
use proptest::strategy::{Union, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use proptest_state_machine::Sequential;

use super::pairs::{History, Pairs};
use super::reference::{Model, Process, Refusal};
use super::step::{
    Activity, DatabaseAction, Feature, QueueAction, RelayAction, RowAction, Scope, Sequence, Setup, Shape,
    Step, Table,
};
use crate::source::Source;

/// The number of steps in a sequence.
const STEPS: usize = 30;
/// The number of steps that write events.
const LABELS_MAX: usize = 6;

/// How often each case that the model cannot check has kept a step from being chosen.
type Undetermined = Mutex<BTreeMap<&'static str, u64>>;

/// An endless series of sequences that depends only on the seed.
#[derive(Debug)]
pub struct Generator {
    runner: TestRunner,
    pairs: Pairs,
    without: Arc<[String]>,
    undetermined: Arc<Undetermined>,
}

impl Generator {
    /// `without` names the kinds of step to leave out.
    pub fn new(seed: u64, without: &[String]) -> Self {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
        Self {
            runner: TestRunner::new_with_rng(Config::default(), rng),
            pairs: Pairs::default(),
            without: without.into(),
            undetermined: Arc::default(),
        }
    }

    /// The cases that the model cannot check, each with the number of steps that were left out for it.
    pub fn undetermined(&self) -> BTreeMap<&'static str, u64> {
        self.undetermined.lock().expect("no thread has panicked").clone()
    }

    /// Returns the next sequence.
    pub fn sequence(&mut self) -> Result<Sequence> {
        type State = (Model, History);
        let (pairs, without) = (self.pairs.clone(), Arc::clone(&self.without));
        let undetermined = Arc::clone(&self.undetermined);
        let strategy = Sequential::new(
            STEPS.into(),
            || setups().prop_map(|setup| (Model::new(setup), History::default())),
            |(model, _): &State, step: &Step| model.after(*step).is_some(),
            move |(model, history): &State| steps(model, history, &pairs, &without, &undetermined),
            |(model, mut history): State, step: &Step| {
                let after = model.after(*step).expect("the precondition has accepted the step");
                history.record(*step, &after);
                (after, history)
            },
        );
        let tree =
            strategy.new_tree(&mut self.runner).map_err(|why| anyhow!("generate a sequence: {why}"))?;
        let ((model, _), steps, _) = tree.current();
        let sequence = Sequence { setup: model.setup, steps };
        self.pairs.add(&sequence);
        Ok(sequence)
    }
}

fn setups() -> impl Strategy<Value = Setup> {
    let scopes = [
        Scope::Key,
        Scope::Key,
        Scope::Key,
        Scope::Key,
        Scope::Event,
        Scope::Event,
        Scope::Halt,
        Scope::Accept,
        Scope::Drop,
    ];
    let sources = select(vec![Source::Wal, Source::Wal, Source::Polling]);
    let draws = proptest::collection::vec(0..10, Feature::ALL.len());
    let tables = select(vec![Table::Standard, Table::Partitioned, Table::Own, Table::Own]);
    (sources, tables, select(scopes.to_vec()), draws).prop_map(|(source, table, scope, draws)| {
        let mut setup = Setup { source, table, scope, features: Vec::new() };
        let tenths = |feature| match feature {
            Feature::Spilling
            | Feature::Filter
            | Feature::AutoRetry
            | Feature::Properties
            | Feature::MarkStatus
            | Feature::NoKey => 5,
            Feature::TwoRelays
            | Feature::OldRow
            | Feature::Standby
            | Feature::NoTime
            | Feature::SerialKey => 3,
            Feature::Unordered
            | Feature::MarkTime
            | Feature::MarkFlag
            | Feature::LateMarks
            | Feature::ZonelessTime
            | Feature::EpochTime
            | Feature::CompositeKey => 2,
            Feature::MarkByDeleting => 6,
        };
        for (&feature, draw) in Feature::ALL.iter().zip(draws) {
            let is_decided = |group: &&[Feature]| group.contains(&feature) && setup.one_of(group).is_some();
            if draw < tenths(feature)
                && setup.allows(feature)
                && !Feature::ALTERNATIVES.iter().any(is_decided)
            {
                setup.features.push(feature);
            }
        }
        setup
    })
}

/// Chooses a kind of step, and then one of its steps.
fn steps(
    model: &Model,
    history: &History,
    pairs: &Pairs,
    without: &[String],
    undetermined: &Undetermined,
) -> BoxedStrategy<Step> {
    let labels = model.labels();
    let new = labels.last().map_or(1, |last| last + 1);
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for step in Step::all(&labels, new, model.setup.relays()) {
        if without.iter().any(|kind| kind == step.kind()) {
            continue;
        }
        let result = model.outcomes(step);
        if let Err(Refusal::Undetermined(case)) = result {
            *undetermined.lock().expect("no thread has panicked").entry(case).or_default() += 1;
        }
        if let Ok(outcomes) = result {
            let after = &outcomes[0];
            let new_pairs =
                history.pairs(step, after).into_iter().filter(|&pair| !pairs.contains(pair)).count();
            let novelty = [1, 2, 3, 4][new_pairs.min(3)];
            kinds.entry(step.kind()).or_default().push((weight(model, step, &outcomes) * novelty, step));
        }
    }
    let kinds = kinds.into_values().map(|steps| {
        let weight = steps.iter().map(|(weight, _)| *weight).max().unwrap_or(1);
        let steps = steps.into_iter().map(|(weight, step)| (weight, proptest::strategy::Just(step)));
        (weight, Union::new_weighted(steps.collect()))
    });
    Union::new_weighted(kinds.collect()).boxed()
}

fn weight(model: &Model, step: Step, outcomes: &[Model]) -> u32 {
    let labels = model.labels().len();
    let is_down = |&name| model.relay(name).process != Process::Running;
    match step {
        Step::Emit(..) if labels >= LABELS_MAX => 1,
        Step::Emit(Shape::Many, ..) => 6,
        Step::Emit(..) if labels < 2 || model.setup.relays().iter().any(is_down) => 120,
        Step::Emit(..) => 40,
        // Events are stored only if their queue fails first.
        Step::Queue(QueueAction::Unbind | QueueAction::Fill, ..) if labels == 0 => 300,
        _ if outcomes[0].touched.is_empty() => 1,
        Step::During(.., Activity::Emit(..)) if labels >= LABELS_MAX => 1,
        Step::During(.., Activity::Emit(..)) => 15,
        Step::During(..) if outcomes.len() > 1 => 120,
        Step::Request(..) | Step::Queue(QueueAction::Bind | QueueAction::Drain, ..) => 80,
        Step::Relay(RelayAction::Start | RelayAction::Recover | RelayAction::AutoRecover, _) => 100,
        Step::Relay(RelayAction::Forget | RelayAction::Dismiss, _) => 50,
        Step::During(..)
        | Step::Queue(..)
        | Step::Row(RowAction::Overwrite | RowAction::MoveOn, _)
        | Step::Database(
            DatabaseAction::FallDue
            | DatabaseAction::ReplaceKey
            | DatabaseAction::ToggleFilter
            | DatabaseAction::StartMarking
            | DatabaseAction::ToggleFilterAndMark,
        )
        | Step::Relay(RelayAction::LoseSlot, _) => 40,
        Step::Replay(..) | Step::Erase(_) | Step::Database(_) => 15,
        Step::Row(..) | Step::CancelTimer(..) | Step::Relay(..) => 20,
    }
}

/// Returns the sequence without the steps that the model refuses.
pub(super) fn accepted(setup: Setup, steps: impl IntoIterator<Item = Step>) -> Sequence {
    let mut model = Model::new(setup.clone());
    let steps = steps.into_iter().filter(|&step| model.after(step).map(|after| model = after).is_some());
    Sequence { steps: steps.collect(), setup }
}

/// Simpler variants of a sequence whose last step fails, starting with the shortest.
pub(super) fn simpler(sequence: &Sequence) -> Vec<Sequence> {
    let Sequence { setup, steps } = sequence;
    let without = |is_removed: &dyn Fn(usize, Step) -> bool| {
        let kept = steps.iter().enumerate().filter(|&(at, &step)| !is_removed(at, step));
        accepted(setup.clone(), kept.map(|(_, &step)| step))
    };
    let mut variants = Vec::new();
    for length in [8, 4, 2, 1] {
        for start in (0..steps.len().saturating_sub(length)).step_by(length) {
            variants.push(without(&|at, _| (start..start + length).contains(&at)));
        }
    }
    let plain = Setup::default();
    let mut setups = vec![
        plain.clone(),
        Setup { source: plain.source, ..setup.clone() },
        Setup { table: plain.table, ..setup.clone() },
        Setup { scope: plain.scope, ..setup.clone() },
    ];
    for removed in &setup.features {
        let features = setup.features.iter().copied().filter(|feature| feature != removed).collect();
        setups.push(Setup { features, ..setup.clone() });
    }
    setups.retain(|setup| setup.features.iter().all(|&feature| setup.allows(feature)));
    variants.extend(setups.into_iter().map(|setup| accepted(setup, steps.iter().copied())));
    variants.retain(|variant| variant != sequence && variant.steps.last() == steps.last());
    variants.sort_by_key(|variant| variant.steps.len());
    variants
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_sequence_and_its_text_reads_back() {
        let sequence = Generator::new(1, &[]).sequence().unwrap();
        assert_eq!(sequence.steps.len(), STEPS);
        assert_eq!(Generator::new(1, &[]).sequence().unwrap(), sequence);
        assert_eq!(sequence.to_string().parse::<Sequence>().unwrap(), sequence);
    }

    #[test]
    fn shrinking_also_removes_the_steps_that_have_become_impossible() {
        let read =
            |steps: &str| format!("setup wal standard scope-key\n{steps}").parse::<Sequence>().unwrap();
        let sequence = read("kill first\nemit 1 order/a placed\nstart first\nprune");
        let variants = simpler(&sequence);
        assert!(variants.contains(&read("emit 1 order/a placed\nprune")));
        assert!(variants.iter().all(|variant| variant.steps.last() == sequence.steps.last()));
    }
}
