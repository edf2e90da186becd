//! Joins the configuration's `[[consumer]]` sections with what the database records about them.

pub mod bindings;
pub mod routing;

use std::slice;

use postrider_config::{Config, Consumer};
use postrider_postgres::consumers::{self, Description, Owed, Record, State};
use postrider_postgres::{Admin, Error, FatalProblem, Reason};
use postrider_relay::rfc3339_us;

/// A consumer of the configuration.
#[derive(Clone, Debug)]
pub struct Described<'a> {
    /// Its section.
    pub consumer: &'a Consumer,
    /// The periods whose events it must have.
    pub patterns: Vec<Owed>,
    /// The earliest start of a period, or `None` if it must have all retained events of a pattern.
    pub since: Option<String>,
}

impl<'a> Described<'a> {
    /// A pattern that has not been applied yet counts from the earliest start, so that nothing is pruned on its account.
    fn new(consumer: &'a Consumer, record: Option<&Record>) -> Self {
        let section = description(consumer);
        let mut patterns = record.map_or_default(|record| record.patterns.clone());
        let (since_us, state) = if consumer.history {
            (None, State::AwaitsHistory)
        } else {
            (Owed::earliest(&patterns), State::Bound)
        };
        let unapplied: Vec<_> = match record {
            Some(record) => record.lacking(&section),
            None => section.bindings.iter().map(String::as_str).collect(),
        };
        patterns.extend(unapplied.into_iter().map(|pattern| Owed::new(&section, pattern, since_us, state)));
        Self { consumer, since: Owed::earliest(&patterns).and_then(rfc3339_us), patterns }
    }

    /// Whether `consumers start` has yet to send the past events of a pattern.
    pub fn awaits_history(&self) -> bool {
        self.patterns.iter().any(Owed::awaits_history)
    }

    /// Whether [any period](owes) owes the consumer this message.
    pub fn owes(&self, config: &Config, exchange: &str, routing_key: &str, sent_us: Option<i64>) -> bool {
        self.patterns.iter().any(|owed| owes(config, owed, exchange, routing_key, sent_us))
    }
}

/// Whether a period owes the message of an event that was written or fell due at `sent_us`.
pub fn owes(config: &Config, owed: &Owed, exchange: &str, routing_key: &str, sent_us: Option<i64>) -> bool {
    owed.includes(sent_us) && selects(config, owed, exchange, routing_key)
}

/// Whether the pattern of a period selects a message, whatever its time.
pub fn selects(config: &Config, owed: &Owed, exchange: &str, routing_key: &str) -> bool {
    config.routes_to(owed.exchange.as_deref(), slice::from_ref(&owed.pattern), exchange, routing_key)
}

/// Returns the configuration's consumers. Fails if the database records one that the configuration lacks, because a command
/// would leave it out unnoticed.
pub async fn described<'a>(admin: &Admin, config: &'a Config) -> Result<Vec<Described<'a>>, Error> {
    let records = consumers::recorded(admin, &config.postgres.slot).await?;
    for Description { name, .. } in records.iter().map(|record| &record.description) {
        if !config.consumers.iter().any(|consumer| consumer.name == *name) {
            let what = format!("the configuration lacks the consumer {name:?}, which the database records");
            // Forgetting the consumer is not the fix, because the usual cause is a missing option.
            let why = format!(
                "give --config with the relay's own file. Only if the consumer no longer exists, run {}",
                postrider_relay::ShellCommand::new("postrider consumers forget").argument(name)
            );
            return Err(FatalProblem::new(Reason::Consumers, what, why).into());
        }
    }
    let describe = |consumer: &'a Consumer| {
        Described::new(consumer, records.iter().find(|record| record.description.name == consumer.name))
    };
    Ok(config.consumers.iter().map(describe).collect())
}

/// What the database records of a section. That leaves out its URL and its logins.
pub fn description(consumer: &Consumer) -> Description {
    Description {
        name: consumer.name.clone(),
        queue: consumer.queue.clone(),
        exchange: consumer.exchange.clone(),
        bindings: consumer.bind.clone(),
        partitions: consumer.partitions,
        has_inbox: consumer.has_inbox(),
    }
}

/// Connects to the database of a consumer's inbox. Returns `None` if it has none, and fails if it serves another outbox.
pub async fn connect_inbox(
    config: &Config,
    consumer: &Consumer,
    outbox: &Admin,
) -> Result<Option<Admin>, Error> {
    let unreachable = |what: String| {
        let why = format!("check inbox in the section of the consumer {:?}", consumer.name);
        Error::from(FatalProblem::new(Reason::Consumers, what, why))
    };
    let server = consumer.inbox_server().map_err(|error| unreachable(format!("failed to {error}")))?;
    let Some(server) = server else { return Ok(consumer.has_inbox().then(|| outbox.clone())) };
    match Admin::connect(&server).await {
        // The status page shows no separate fix.
        Err(Error::Stop(problem)) if problem.cure.iter().any(|fix| fix.starts_with("grant connect")) => {
            let why = format!("an administrator must run: {}", problem.cure.join("; "));
            Err(FatalProblem::new(Reason::Consumers, problem.what.clone(), why).into())
        }
        // The usual advice names the relay's settings and role.
        Err(Error::Stop(problem)) => Err(unreachable(problem.what.clone())),
        Err(error) => Err(error),
        Ok(inbox) => {
            Box::pin(crate::served::check(config, consumer, outbox, &inbox)).await.map(|()| Some(inbox))
        }
    }
}
