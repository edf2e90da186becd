//! Counts which ordered pairs of steps have been applied to the same event.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::reference::Model;
use super::step::{Label, RelayName, Sequence, Step};

/// The kinds of step that have been applied to each event of a sequence.
#[derive(Clone, Debug, Default)]
pub(super) struct History(BTreeMap<Label, BTreeSet<&'static str>>);

impl History {
    /// The pairs that `step` completes. `after` is the model after that step.
    pub(super) fn pairs(&self, step: Step, after: &Model) -> BTreeSet<(&'static str, &'static str)> {
        let earlier = after.touched.iter().filter_map(|label| self.0.get(label)).flatten();
        earlier.map(|&first| (first, step.kind())).collect()
    }

    pub(super) fn record(&mut self, step: Step, after: &Model) {
        for &label in &after.touched {
            self.0.entry(label).or_default().insert(step.kind());
        }
    }
}

/// The ordered pairs of kinds of step that have been applied to the same event. `Display` prints them as a matrix.
#[derive(Clone, Debug, Default)]
pub struct Pairs(BTreeSet<(&'static str, &'static str)>);

impl Pairs {
    pub(super) fn contains(&self, pair: (&'static str, &'static str)) -> bool {
        self.0.contains(&pair)
    }

    /// Adds the pairs of a sequence.
    pub fn add(&mut self, sequence: &Sequence) {
        let (mut model, mut history) = (Model::new(sequence.setup.clone()), History::default());
        for &step in &sequence.steps {
            let Some(after) = model.after(step) else { return };
            self.0.extend(history.pairs(step, &after));
            history.record(step, &after);
            model = after;
        }
    }
}

impl fmt::Display for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut kinds = Vec::new();
        for step in Step::all(&[0], 1, &[RelayName::First]) {
            if !kinds.contains(&step.kind()) {
                kinds.push(step.kind());
            }
        }
        // These steps only create events, so they cannot be the second of a pair.
        let seconds: Vec<_> = (1..).zip(&kinds).filter(|(_, kind)| !kind.starts_with("emit")).collect();
        write!(f, "{:27}", "first step, then:")?;
        seconds.iter().try_for_each(|(number, _)| write!(f, "{number:3}"))?;
        for (number, &first) in (1..).zip(&kinds) {
            write!(f, "\n{number:2} {first:24}")?;
            for (_, second) in &seconds {
                f.write_str(if self.contains((first, second)) { "  x" } else { "  ." })?;
            }
        }
        let (applied, all) = (self.0.len(), kinds.len() * seconds.len());
        write!(f, "\n{applied} of {all} ordered pairs of steps were applied to the same event")
    }
}
