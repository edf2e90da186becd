//! Decides what `consumers apply` does to the queues and to the database's record. Nothing here does I/O.
//!
//! The steps come in phases, each of which is finished for all consumers before the next begins:
//!
//! 1. Record the intention, so that a later run knows every binding that may exist.
//! 2. Bind.
//! 3. Start the periods of the new patterns, which are now certain to receive their events.
//! 4. End the periods of the removed patterns.
//! 5. Wait until the relay has routed the events of those periods.
//! 6. Unbind, and record that.
//!
//! An event that is owed therefore always finds its binding, and a key that moves is always owed to one of its two consumers.
//! That holds wherever a run stops, and whichever file the next run is given.

mod patterns;
#[cfg(test)]
mod tests;

use postrider_postgres::consumers::{Description, Owed, Record, State};
use postrider_relay::ShellCommand;

use self::patterns::covers;
pub(super) use self::patterns::overlaps;

/// The file, the record and what the servers have.
pub(super) struct Facts {
    pub(super) routing: Routing,
    /// The outbox has rows that a queue which is bound now will not receive.
    pub(super) has_past: bool,
    pub(super) sections: Vec<Section>,
    /// The recorded consumers that have no section.
    pub(super) undescribed: Vec<Record>,
}

/// The settings of the relay that decide which bindings it needs.
pub(super) struct Routing {
    /// The exchange of a section that names none.
    pub(super) exchange: String,
    pub(super) optional_keys: Vec<String>,
}

/// What is known about one described consumer.
pub(super) struct Section {
    pub(super) wanted: Description,
    pub(super) history: bool,
    pub(super) record: Record,
    pub(super) has_queue: bool,
    /// The queues and exchanges that the broker lacks.
    pub(super) missing: Vec<String>,
    /// The patterns that are known not to be bound. Only the management API can tell.
    pub(super) unbound: Vec<String>,
    pub(super) since: Option<Since>,
    /// The value of `--excuse-before`, in microseconds since the Unix epoch.
    pub(super) excuse_before_us: Option<i64>,
}

/// The value of `--since`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Since {
    All,
    /// In microseconds since the Unix epoch.
    Time(i64),
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) warnings: Vec<String>,
    /// The consumers for which `consumers start` must run next.
    pub(super) unstarted: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// An index into [`Facts::sections`].
    pub(super) section: usize,
    pub(super) action: Action,
}

/// The variants are in the order of the phases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Replaces the record.
    Record(Box<Record>),
    /// Creates the `missing` objects and binds `patterns`, of which only `new` are a difference. AMQP cannot query a binding, so
    /// the others are repeated in case somebody has removed one.
    Bind { missing: Vec<String>, patterns: Vec<String>, new: Vec<String> },
    /// Starts the periods of the patterns that have just been bound.
    Start,
    /// Ends the periods of these bindings.
    Stop(Vec<Binding>),
    /// Removes a binding, once the relay has routed the events of its period.
    Unbind(Binding),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Binding {
    /// `None` for the relay's exchange.
    pub(super) exchange: Option<String>,
    pub(super) pattern: String,
}

impl Binding {
    pub(super) fn of(owed: &Owed) -> Self {
        Self { exchange: owed.exchange.clone(), pattern: owed.pattern.clone() }
    }
}

impl Action {
    fn phase(&self) -> u8 {
        match self {
            Self::Record(_) => 1,
            Self::Bind { .. } => 2,
            Self::Start => 3,
            Self::Stop(_) => 4,
            Self::Unbind(_) => 6,
        }
    }

    /// Changes the record after the step's work in the broker. `has_past` is [`Facts::has_past`] at the time `now_us`.
    pub(super) fn update(&self, record: &mut Record, now_us: i64, has_past: bool) {
        if let Self::Record(new) = self {
            record.clone_from(new);
        }
        for owed in &mut record.patterns {
            match self {
                Self::Start if owed.state == State::Binding => {
                    (owed.state, owed.since_us) = (State::Bound, has_past.then_some(now_us));
                }
                Self::Stop(bindings) if owed.is_open() && bindings.contains(&Binding::of(owed)) => {
                    (owed.state, owed.until_us) = (State::Unbinding, Some(now_us));
                }
                Self::Unbind(binding) if owed.state == State::Unbinding && *binding == Binding::of(owed) => {
                    owed.state = State::Ended;
                }
                _ => {}
            }
        }
        record.patterns.retain(|owed| owed.state != State::Ended || !owed.is_empty());
    }
}

impl Routing {
    pub(super) fn exchange_of<'a>(&'a self, owed: &'a Owed) -> &'a str {
        owed.exchange.as_deref().unwrap_or(&self.exchange)
    }

    /// Warns if removing the binding of `removed` may leave keys without a queue, although the `remaining` ones stay.
    pub(super) fn warn_if_last(&self, name: &str, removed: &Owed, remaining: &[&Owed]) -> Option<String> {
        let others = remaining.iter().filter(|owed| self.exchange_of(owed) == self.exchange_of(removed));
        let mut patterns = others.map(|owed| &owed.pattern).chain(&self.optional_keys);
        (!removed.is_empty() && !patterns.any(|pattern| covers(pattern, &removed.pattern))).then(|| {
            format!(
                "without the pattern {:?} of the consumer {name:?}, some of its keys have no described consumer. If the \
                 application still writes them and no other queue is bound, their events are quarantined and block their \
                 aggregates; add those keys to rabbitmq.optional_keys and restart the relays first",
                removed.pattern
            )
        })
    }
}

/// Returns the steps, or why the file cannot be applied.
pub(super) fn plan(facts: &Facts) -> Result<Plan, String> {
    let intended =
        facts.sections.iter().map(|section| intend(facts, section)).collect::<Result<Vec<_>, _>>()?;
    let is_described = |record: &Record, owed: &Owed| {
        owed.exchange == record.description.exchange && record.description.bindings.contains(&owed.pattern)
    };
    let remaining: Vec<_> = (intended.iter().chain(&facts.undescribed))
        .flat_map(|record| {
            record.patterns.iter().filter(move |owed| owed.is_open() && is_described(record, owed))
        })
        .collect();
    // Until `consumers start` has bound a pattern, the one that it replaces is the only route of their shared keys.
    let is_needed = |removed: &Owed| {
        remaining.iter().any(|owed| {
            owed.state == State::AwaitsHistory
                && facts.routing.exchange_of(owed) == facts.routing.exchange_of(removed)
                && overlaps(&owed.pattern, &removed.pattern)
        })
    };
    let mut plan = Plan::default();
    for (at, (section, record)) in facts.sections.iter().zip(&intended).enumerate() {
        let name = &section.wanted.name;
        let removed = record.patterns.iter().filter(|owed| owed.is_open() && !is_described(record, owed));
        let (kept, stopped): (Vec<_>, Vec<_>) = removed.partition(|owed| is_needed(owed));
        plan.warnings.extend(kept.iter().map(|owed| {
            format!(
                "the pattern {:?} of the consumer {name:?} stays bound, because one that shares keys with it awaits its \
                 history; repeat this command after postrider consumers start",
                owed.pattern
            )
        }));
        plan.warnings
            .extend(stopped.iter().filter_map(|owed| facts.routing.warn_if_last(name, owed, &remaining)));
        let before = &section.record.description.queue;
        if *before != section.wanted.queue && !section.record.patterns.is_empty() {
            plan.warnings
                .push(format!("the earlier queue {before:?} is still bound; delete it once it is empty"));
        }
        if record.patterns.iter().any(Owed::awaits_history) {
            plan.unstarted.push(name.clone());
        }
        plan.steps.extend(
            actions(section, record, &stopped).into_iter().map(|action| Step { section: at, action }),
        );
    }
    plan.steps.sort_by_key(|step| step.action.phase());
    plan.warnings.extend(facts.undescribed.iter().map(|record| {
        let name = &record.description.name;
        format!(
            "the configuration lacks the consumer {name:?}, which stays bound. Give --config with the relay's own file. Only if \
             the consumer no longer exists, run {}",
            ShellCommand::new("postrider consumers forget").argument(name)
        )
    }));
    Ok(plan)
}

/// The actions that lead from the section's record to `record`, and then remove the `stopped` patterns.
fn actions(section: &Section, record: &Record, stopped: &[&Owed]) -> Vec<Action> {
    let mut actions = Vec::new();
    if *record != section.record {
        actions.push(Action::Record(Box::new(record.clone())));
    }
    let has_state = |record: &Record, pattern: &str, state: State| {
        let is_own = |owed: &&Owed| owed.exchange == record.description.exchange && owed.pattern == pattern;
        record.patterns.iter().filter(is_own).any(|owed| owed.state == state)
    };
    let mut patterns = record.description.bindings.clone();
    patterns.retain(|pattern| {
        has_state(record, pattern, State::Bound) || has_state(record, pattern, State::Binding)
    });
    if !patterns.is_empty() {
        let is_new = |pattern: &&String| {
            !section.has_queue
                || section.unbound.contains(pattern)
                || section.record.description.queue != record.description.queue
                || has_state(record, pattern, State::Binding)
                || !has_state(&section.record, pattern, State::Bound)
        };
        let new = patterns.iter().filter(is_new).cloned().collect();
        actions.push(Action::Bind { missing: section.missing.clone(), patterns, new });
    }
    if record.patterns.iter().any(|owed| owed.state == State::Binding) {
        actions.push(Action::Start);
    }
    if !stopped.is_empty() {
        actions.push(Action::Stop(stopped.iter().copied().map(Binding::of).collect()));
    }
    let unfinished = record.patterns.iter().filter(|owed| owed.state == State::Unbinding);
    let mut unbound: Vec<_> = unfinished.chain(stopped.iter().copied()).map(Binding::of).collect();
    unbound.sort();
    unbound.dedup();
    actions.extend(unbound.into_iter().map(Action::Unbind));
    actions
}

/// The record after the first phase.
fn intend(facts: &Facts, section: &Section) -> Result<Record, String> {
    let (wanted, routing) = (&section.wanted, &facts.routing);
    let mut record = Record { description: wanted.clone(), ..section.record.clone() };
    check_takeover(facts, wanted)?;
    let exchange = wanted.exchange.as_deref().unwrap_or(&routing.exchange);
    for owed in &mut record.patterns {
        let is_on_exchange = routing.exchange_of(owed) == exchange;
        if is_on_exchange {
            // A section can name the relay's exchange or leave it out, which is the same binding.
            owed.exchange.clone_from(&wanted.exchange);
        }
        match (owed.state, is_on_exchange && wanted.bindings.contains(&owed.pattern)) {
            (State::Refilling, is_wanted)
                if !is_wanted || section.record.description.queue != wanted.queue =>
            {
                return Err(format!(
                    "change the consumer {:?}: its events are being sent again. Undo the change, and let postrider consumers \
                     start finish first",
                    wanted.name
                ));
            }
            (State::Unbinding, true) => owed.state = State::Ended,
            // It has never owed anything, but an interrupted command may have bound it.
            (State::Binding | State::AwaitsHistory, false) => {
                (owed.state, owed.since_us, owed.until_us) = (State::Unbinding, Some(0), Some(0));
            }
            _ => {}
        }
    }
    let is_first = section.record.patterns.is_empty();
    for pattern in record.lacking(wanted) {
        let is_narrowed = section.record.patterns.iter().any(|owed| {
            owed.state == State::Bound
                && routing.exchange_of(owed) == exchange
                && covers(&owed.pattern, pattern)
        });
        let since = section.since.filter(|_| is_first);
        let state = match since {
            _ if section.history && !is_narrowed => State::AwaitsHistory,
            Some(_) => State::Bound,
            None if is_first && section.has_queue && wanted.has_inbox && facts.has_past => {
                return Err(ask_for_start(wanted));
            }
            None => State::Binding,
        };
        let since_us = if let Some(Since::Time(us)) = since { Some(us) } else { None };
        record.patterns.push(Owed::new(wanted, pattern, since_us, state));
    }
    for owed in record.patterns.iter_mut().filter(|owed| owed.state != State::Binding) {
        owed.since_us = owed.since_us.max(section.excuse_before_us);
    }
    record.patterns.retain(|owed| owed.state != State::Ended || !owed.is_empty());
    Ok(record)
}

fn check_takeover(facts: &Facts, wanted: &Description) -> Result<(), String> {
    match facts.undescribed.iter().find(|record| record.description.queue == wanted.queue) {
        None => Ok(()),
        Some(Record { description: Description { name, queue, .. }, .. }) => Err(format!(
            "set up the consumer {:?}: its queue {queue:?} is recorded for the consumer {name:?}. If you have renamed it, run {}",
            wanted.name,
            ShellCommand::new("postrider consumers forget").argument(name)
        )),
    }
}

fn ask_for_start(Description { name, queue, .. }: &Description) -> String {
    let choice = |value: &str| ShellCommand::new("--since").argument(&format!("{name}={value}"));
    format!(
        "set up the consumer {name:?}: its queue {queue:?} exists already, and the outbox has rows. Say from when it must have \
         every event, by adding one of these options:\n  {}  (all retained events)\n  {}  (those since the queue was bound)\n  \
         {}  (only new ones, so an earlier loss is never reported)",
        choice("all"),
        choice("TIME"),
        choice("now")
    )
}
