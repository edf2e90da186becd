//! Describes the steps of `consumers apply` and `consumers forget` to the user. A step that changes nothing is left out.

use postrider_config::Consumer;
use postrider_postgres::Admin;
use postrider_postgres::consumers::{Owed, Record, State};
use postrider_relay::rfc3339_us;
use postrider_terminal::{print, report};
use serde::Serialize;

use super::plan::{Action, Binding, Facts, Routing, Step};

#[derive(Serialize)]
pub(super) struct Change {
    consumer: String,
    action: Verb,
    object: String,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verb {
    Install,
    Record,
    Create,
    Bind,
    Unbind,
}

impl Change {
    fn new(consumer: &str, action: Verb, object: String) -> Self {
        Self { consumer: consumer.to_owned(), action, object }
    }

    pub(super) fn inbox(consumer: &Consumer, inbox: &Admin) -> Self {
        Self::new(
            &consumer.name,
            Verb::Install,
            format!("inbox in the database {}", inbox.server().database()),
        )
    }

    pub(super) fn unbind(consumer: &str, routing: &Routing, binding: &Binding) -> Self {
        Self::new(consumer, Verb::Unbind, describe(routing, binding.exchange.as_deref(), &binding.pattern))
    }

    pub(super) fn print(&self, dry_run: bool) -> anyhow::Result<()> {
        let (planned, done) = match self.action {
            Verb::Install => ("would install", "installed"),
            Verb::Record => ("would record", "recorded"),
            Verb::Create => ("would create", "created"),
            Verb::Bind => ("would bind", "bound"),
            Verb::Unbind => ("would unbind", "unbound"),
        };
        report::add("changes", self);
        print(&format!("{}: {} the {}\n", self.consumer, if dry_run { planned } else { done }, self.object))
    }
}

pub(super) fn of(facts: &Facts, step: &Step) -> Vec<Change> {
    let (section, routing) = (&facts.sections[step.section], &facts.routing);
    let name = &section.wanted.name;
    match &step.action {
        Action::Record(record) => {
            let is_new =
                section.record.patterns.is_empty() || section.record.description != record.description;
            let objects =
                is_new.then(|| "section".to_owned()).into_iter().chain(new_starts(&section.record, record));
            objects.map(|object| Change::new(name, Verb::Record, object)).collect()
        }
        Action::Bind { missing, new, .. } => {
            let exchange = section.wanted.exchange.as_deref();
            let bound =
                new.iter().map(|pattern| Change::new(name, Verb::Bind, describe(routing, exchange, pattern)));
            missing
                .iter()
                .map(|object| Change::new(name, Verb::Create, object.clone()))
                .chain(bound)
                .collect()
        }
        Action::Start | Action::Stop(_) => Vec::new(),
        Action::Unbind(binding) => vec![Change::unbind(name, routing, binding)],
    }
}

/// The starts that an option or `history` has set. The others are the moment of the binding.
fn new_starts(before: &Record, after: &Record) -> Vec<String> {
    let is_known = |owed: &Owed| {
        before.patterns.iter().any(|other| other.pattern == owed.pattern && other.since_us == owed.since_us)
    };
    let starts = after
        .patterns
        .iter()
        .filter(|owed| !owed.is_empty() && owed.state != State::Binding && !is_known(owed));
    let describe = |owed: &Owed| {
        let since =
            owed.since_us.and_then(rfc3339_us).unwrap_or_else(|| "the oldest retained event".to_owned());
        format!("start of the pattern {:?} at {since}", owed.pattern)
    };
    starts.map(describe).collect()
}

fn describe(routing: &Routing, exchange: Option<&str>, pattern: &str) -> String {
    format!("pattern {pattern:?} on the exchange {:?}", exchange.unwrap_or(&routing.exchange))
}
