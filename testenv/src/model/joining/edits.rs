//! Generates the changes that an operator makes to the `[[consumer]]` sections after the start.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use fastrand::Rng;

/// The routing keys that the application writes. Each is an aggregate type and an event type.
pub(in crate::model) const KEYS: [&str; 6] =
    ["invoice.opened", "invoice.paid", "invoice.closed", "refund.opened", "refund.paid", "refund.closed"];

/// A section can have these patterns, and any of the keys.
const WILDCARDS: [&str; 4] = ["invoice.*", "refund.*", "*.paid", "*.closed"];

/// The routing keys that a pattern selects.
fn keys_of(pattern: &str) -> BTreeSet<&'static str> {
    let words = || pattern.split('.');
    let is_selected = |key: &&str| words().zip(key.split('.')).all(|(word, own)| word == "*" || word == own);
    KEYS.into_iter().filter(is_selected).collect()
}

/// The section of a consumer that has an inbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::model) struct Section {
    pub(in crate::model) bind: BTreeSet<&'static str>,
    pub(in crate::model) history: bool,
}

impl Section {
    pub(in crate::model) fn keys(&self) -> BTreeSet<&'static str> {
        self.bind.iter().flat_map(|pattern| keys_of(pattern)).collect()
    }

    /// The keys of the patterns that no pattern of `before` covers. Only these patterns have a past to be sent.
    fn new_keys(&self, before: &Self) -> BTreeSet<&'static str> {
        let is_new = |keys: &BTreeSet<_>| !before.bind.iter().any(|old| keys.is_subset(&keys_of(old)));
        self.bind.iter().map(|pattern| keys_of(pattern)).filter(is_new).flatten().collect()
    }
}

/// The sections by the letter that ends their consumer's name.
pub(in crate::model) type Sections = BTreeMap<char, Section>;

/// The consumers for which `consumers start` runs, each with the keys whose retained events it must then get.
pub(in crate::model) type Past = BTreeMap<char, BTreeSet<&'static str>>;

/// What the operator wants to achieve with a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::model) enum Kind {
    AddSection,
    AddPattern,
    /// Adds a pattern, and sends its past whatever the section's `history` says.
    AddPast,
    Narrow,
    Widen,
    RemovePattern,
    /// Moves a pattern to another section in one edit.
    Move,
    /// Undoes the previous edit.
    ChangeBack,
    /// Moves a pattern, kills `consumers apply`, and applies the previous file instead.
    Abandon,
    /// Removes a section, whose patterns another one may take over.
    Retire,
    /// Removes the older consumer, which is bound for all keys. An event can then be unroutable.
    RetireOlder,
    Restore,
    Rebuild,
}

impl Kind {
    const ALL: [Self; 13] = [
        Self::AddSection,
        Self::AddPattern,
        Self::AddPast,
        Self::Narrow,
        Self::Widen,
        Self::RemovePattern,
        Self::Move,
        Self::ChangeBack,
        Self::Abandon,
        Self::Retire,
        Self::RetireOlder,
        Self::Restore,
        Self::Rebuild,
    ];
}

/// What happens to each command of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::model) enum Trouble {
    None,
    /// It is killed after this percentage of its usual duration, and repeated after a run of `prune`.
    Kill(u32),
    /// It begins while the relay is frozen, and therefore behind.
    SlowRelay,
}

/// One change, and its circumstances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::model) struct Step {
    pub(in crate::model) kind: Kind,
    /// The consumer that the step concerns, or that gives up a pattern.
    pub(in crate::model) consumer: char,
    /// The file that the step applies.
    pub(in crate::model) sections: Sections,
    pub(in crate::model) past: Past,
    /// Whether `consumers apply` also runs before `consumers start`.
    pub(in crate::model) applies_first: bool,
    pub(in crate::model) trouble: Trouble,
    /// The consumers that do not run during the step.
    pub(in crate::model) stopped: BTreeSet<char>,
    /// The age in seconds with which `prune` runs after the step, if it does.
    pub(in crate::model) prunes: Option<u32>,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}, trouble {:?}:", self.kind, self.consumer, self.trouble)?;
        for (name, section) in &self.sections {
            let history = if section.history { " history" } else { "" };
            let stopped = if self.stopped.contains(name) { " stopped" } else { "" };
            write!(f, " {name} {:?}{history}{stopped};", section.bind)?;
        }
        Ok(())
    }
}

/// The steps that follow the start of a [`Joining`](super::Joining).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edits {
    pub(in crate::model) seed: u64,
    /// The sections that are applied before the first step.
    pub(in crate::model) sections: Sections,
    pub(in crate::model) steps: Vec<Step>,
}

impl Edits {
    /// Chooses `count` steps. A kind of step is repeated only if none of those that are still unused is possible.
    pub fn generate(seed: u64, count: usize) -> Self {
        let section = |pattern| Section { bind: BTreeSet::from([pattern]), history: false };
        let sections = Sections::from([('a', section("invoice.*")), ('b', section("refund.*"))]);
        let mut file = File { sections: sections.clone(), previous: None, last_name: 'b', has_older: true };
        let (mut rng, mut unused, mut steps) = (Rng::with_seed(seed), Vec::new(), Vec::new());
        while steps.len() < count {
            let tries = unused.iter().enumerate().flat_map(|entry| [entry; 20]);
            let found = { tries }.find_map(|(at, kind)| Some((at, file.step(*kind, &mut rng)?)));
            if let Some((at, step)) = found {
                unused.remove(at);
                file.take(&step);
                steps.push(step);
            } else {
                let mut all = Kind::ALL;
                rng.shuffle(&mut all);
                unused.extend(all);
            }
        }
        Self { seed, sections, steps }
    }
}

/// The configuration between two steps.
struct File {
    sections: Sections,
    /// The sections before the last edit, unless that has added or removed one.
    previous: Option<Sections>,
    last_name: char,
    has_older: bool,
}

impl File {
    /// Returns `None` if the random choices do not give a step of this kind.
    fn step(&self, kind: Kind, rng: &mut Rng) -> Option<Step> {
        let consumer = match kind {
            Kind::AddSection => (self.last_name..='z').nth(1)?,
            _ => *rng.choice(self.sections.keys())?,
        };
        let sections = self.edit(kind, consumer, rng)?;
        let is_edit = !matches!(kind, Kind::RetireOlder | Kind::Restore | Kind::Rebuild);
        let routed: BTreeSet<_> = sections.values().flat_map(Section::keys).collect();
        if is_edit && sections == self.sections
            || sections.values().any(|section| section.bind.is_empty())
            // The events of a key without any queue would be quarantined for good.
            || routed.len() < KEYS.len() && (kind == Kind::RetireOlder || !self.has_older)
        {
            return None;
        }
        let wants_past = kind == Kind::AddPast || kind == Kind::Widen && rng.bool();
        let mut past = Past::new();
        for (name, section) in sections.iter().filter(|(_, section)| section.history || wants_past) {
            past.insert(*name, section.new_keys(&self.sections.get(name).cloned().unwrap_or_default()));
        }
        past.retain(|_, keys| !keys.is_empty());
        let changes_history =
            sections.iter().any(|(name, it)| it.history && self.sections.get(name) != Some(it));
        // With `history`, the moment of the kill would decide whether the previous file needs `consumers start`.
        if kind == Kind::AddPast && past.is_empty() || kind == Kind::Abandon && changes_history {
            return None;
        }
        let trouble = match rng.u8(..4) {
            0 if kind != Kind::Abandon => Trouble::None,
            1 if kind != Kind::Abandon => Trouble::SlowRelay,
            _ => Trouble::Kill(rng.u32(30..100)),
        };
        let may_apply_first = past.keys().all(|name| sections[name].history);
        Some(Step {
            kind,
            consumer,
            applies_first: !past.is_empty() && may_apply_first && (kind == Kind::AddSection || rng.bool()),
            stopped: sections.keys().copied().filter(|_| rng.u8(..4) == 0).collect(),
            prunes: rng.bool().then(|| rng.u32(1..6)),
            sections,
            past,
            trouble,
        })
    }

    fn edit(&self, kind: Kind, consumer: char, rng: &mut Rng) -> Option<Sections> {
        let mut sections = self.sections.clone();
        let others: Vec<char> = sections.keys().copied().filter(|name| *name != consumer).collect();
        let new = *rng.choice(&[&WILDCARDS[..], &KEYS[..]].concat())?;
        if kind == Kind::AddSection {
            sections.insert(consumer, Section { bind: BTreeSet::from([new]), history: rng.bool() });
            return (sections.len() <= 4).then_some(sections);
        }
        let bind = &mut sections.get_mut(&consumer)?.bind;
        let old = *rng.choice(bind.iter())?;
        match kind {
            Kind::AddPattern | Kind::AddPast => _ = bind.insert(new),
            Kind::Narrow | Kind::Widen => {
                let (narrow, wide) = if kind == Kind::Narrow { (new, old) } else { (old, new) };
                keys_of(narrow).is_subset(&keys_of(wide)).then_some(())?;
                bind.remove(old);
                bind.insert(new);
            }
            Kind::RemovePattern => _ = bind.remove(old),
            Kind::Move | Kind::Abandon => {
                // The section keeps the other keys of a wildcard.
                let mut kept = keys_of(old);
                let key = *rng.choice(kept.iter())?;
                kept.remove(key);
                bind.remove(old);
                bind.extend(kept);
                let receiver = sections.get_mut(rng.choice(&others)?)?;
                (!receiver.keys().contains(key)).then_some(())?;
                receiver.bind.insert(key);
            }
            Kind::ChangeBack => return self.previous.clone(),
            Kind::Retire => {
                let retired = sections.remove(&consumer)?;
                let heir = sections.get_mut(rng.choice(&others)?)?;
                if rng.bool() {
                    heir.bind.extend(retired.bind);
                }
            }
            Kind::RetireOlder => self.has_older.then_some(())?,
            Kind::AddSection | Kind::Restore | Kind::Rebuild => {}
        }
        Some(sections)
    }

    fn take(&mut self, step: &Step) {
        self.has_older &= step.kind != Kind::RetireOlder;
        self.last_name = self.last_name.max(step.consumer);
        if step.kind != Kind::Abandon && step.sections != self.sections {
            let previous = std::mem::replace(&mut self.sections, step.sections.clone());
            self.previous = previous.keys().eq(self.sections.keys()).then_some(previous);
        }
    }
}
