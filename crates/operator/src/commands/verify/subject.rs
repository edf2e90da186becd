//! Decides which consumers are compared, from the options or from the configuration's `[[consumer]]` sections.

use postrider_postgres::Admin;
use postrider_service::config::{Config, ConfigError, Consumer};
use postrider_service::consumers::{Described, described};
use postrider_service::output::notice;

use crate::cli::Verify;

/// A consumer to compare.
pub(super) struct Subject<'a> {
    pub(super) name: &'a str,
    pub(super) source: Option<&'a str>,
    pub(super) bind: &'a [String],
    pub(super) exchange: Option<&'a str>,
    pub(super) queue: Option<&'a str>,
    /// The time from which it must have every event.
    pub(super) since: Option<String>,
    /// It is to begin with the history, which has not been sent yet.
    pub(super) awaits_history: bool,
    /// The section that the other fields come from. Its queue was bound with these values, so they cannot be mistyped.
    pub(super) section: Option<&'a Consumer>,
}

impl<'a> Subject<'a> {
    fn of_options(name: &'a str, args: &'a Verify) -> Self {
        Self {
            name,
            source: args.source.as_deref(),
            bind: &args.bind,
            exchange: args.exchange.as_deref(),
            queue: args.queue.as_deref(),
            since: None,
            awaits_history: false,
            section: None,
        }
    }

    pub(super) fn of_section(Described { consumer, since, is_started }: Described<'a>) -> Self {
        Self {
            name: &consumer.name,
            source: consumer.source.as_deref(),
            bind: &consumer.bind,
            exchange: consumer.exchange.as_deref(),
            queue: Some(&consumer.queue),
            since,
            awaits_history: consumer.history && !is_started,
            section: Some(consumer),
        }
    }

    /// The queue to which the missing events may be replayed directly. Without `--bind`, they include those that the queue's
    /// bindings keep out on purpose.
    pub(super) fn replay_queue(&self) -> Option<&'a str> {
        self.queue.filter(|_| !self.bind.is_empty())
    }
}

/// Returns at least one consumer, and exactly one with `--consumer`.
pub(super) async fn choose<'a>(
    admin: &Admin,
    config: &'a Config,
    args: &'a Verify,
) -> anyhow::Result<Vec<Subject<'a>>> {
    let name = args.consumer.as_deref();
    if let Some(name) = name {
        let is_described = config.consumers.iter().any(|consumer| consumer.name == name);
        if is_described && args.describes_consumer() {
            notice(&format!("the options replace the whole [[consumer]] section of {name:?}"));
        }
        if !is_described || args.describes_consumer() {
            return Ok(vec![Subject::of_options(name, args)]);
        }
    }
    let mut sections = described(admin, config).await?;
    sections.retain(|it| name.is_none_or(|name| it.consumer.name == name));
    let (compared, others): (Vec<_>, Vec<_>) = sections.into_iter().partition(|it| it.consumer.has_inbox());
    for Described { consumer, .. } in others {
        notice(&format!(
            "the consumer {:?} is not compared, because its section has inbox = false",
            consumer.name
        ));
    }
    if compared.is_empty() {
        let why = "select a consumer to verify: describe one that has an inbox in a [[consumer]] section of the \
            configuration, or give --consumer NAME with --bind, --queue and --inbox-url";
        return Err(ConfigError(why.to_owned()).into());
    }
    Ok(compared.into_iter().map(Subject::of_section).collect())
}
