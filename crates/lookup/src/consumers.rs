//! Joins the configuration's `[[consumer]]` sections with what the database records about them.

use postrider_config::{Config, Consumer};
use postrider_postgres::consumers::{self, Description};
use postrider_postgres::{Admin, Error, FatalProblem, Reason};

/// A consumer of the configuration.
#[derive(Clone, Debug)]
pub struct Described<'a> {
    /// Its section.
    pub consumer: &'a Consumer,
    /// The time from which it must have every event, or `None` for all retained events.
    pub since: Option<String>,
    /// Its queue has been bound, by `consumers apply` or `consumers start`.
    pub is_started: bool,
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
        let record = records.iter().find(|record| record.description.name == consumer.name);
        Described {
            consumer,
            since: record.and_then(|record| record.since.clone()),
            is_started: record.is_some_and(|record| record.is_started),
        }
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

/// Connects to the database of a consumer's inbox. Returns `None` if it has none.
pub async fn connect_inbox(consumer: &Consumer, outbox: &Admin) -> Result<Option<Admin>, Error> {
    let unreachable = |what: String| {
        let why = format!("check inbox in the section of the consumer {:?}", consumer.name);
        Error::from(FatalProblem::new(Reason::Consumers, what, why))
    };
    let server = consumer.inbox_server().map_err(|error| unreachable(format!("failed to {error}")))?;
    let Some(server) = server else { return Ok(consumer.has_inbox().then(|| outbox.clone())) };
    match Admin::connect(&server).await {
        // The usual advice names the relay's settings and role.
        Err(Error::Stop(problem)) => Err(unreachable(problem.what.clone())),
        result => result.map(Some),
    }
}
