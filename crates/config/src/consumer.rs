//! Parses `[[consumer]]` sections, which describe the consumers of the relay's events.

pub(crate) mod inbox;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use postrider_credentials::Password;
use postrider_postgres::Server;
use postrider_relay::matches_topic;
use serde::{Deserialize, Serialize};
use toml::Spanned;
use toml::de::{DeValue, ValueDeserializer};

use self::inbox::InboxLocation;
use crate::origin::Origin;
use crate::{Config, ConfigError, SecretUrl};

const PARTITIONS_MAX: u16 = 256;

/// A `[[consumer]]` section.
#[derive(Clone, Debug)]
pub struct Consumer {
    /// Its name in the inbox.
    pub name: String,
    pub queue: String,
    /// The patterns with which the queue is bound.
    pub bind: Vec<String>,
    /// The exchange to which the queue is bound, unless that is `rabbitmq.exchange`.
    pub exchange: Option<String>,
    pub partitions: Option<NonZeroU16>,
    pub hash_header: Option<String>,
    /// The source under which its inbox records the relay's messages.
    pub source: Option<String>,
    pub inbox: InboxLocation,
    /// It begins with the retained events, and not with the next one.
    pub history: bool,
    /// The logins of the consumer's own program.
    pub postgres_user: Option<String>,
    pub rabbitmq_user: Option<String>,
    /// The section as `postrider config` prints it.
    printed: String,
}

/// The section as it is written.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Section {
    name: String,
    queue: Option<String>,
    bind: Patterns,
    exchange: Option<String>,
    partitions: Option<NonZeroU16>,
    hash_header: Option<String>,
    source: Option<String>,
    inbox: Option<Inbox>,
    inbox_password_file: Option<PathBuf>,
    history: Option<bool>,
    postgres_user: Option<String>,
    rabbitmq_user: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(untagged, expecting = "expected a pattern or a list of patterns, such as [\"order.#\"]")]
enum Patterns {
    One(String),
    Many(Vec<String>),
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(untagged, expecting = "expected the name or the URL of the consumer's database, true or false")]
enum Inbox {
    InOutboxDatabase(bool),
    Text(String),
}

/// The variable that overrides the `inbox` of a consumer.
fn inbox_variable(name: &str) -> String {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_").to_ascii_uppercase();
    format!("POSTRIDER_CONSUMER_{name}_INBOX")
}

/// Whether a variable's name has that form.
pub(crate) fn is_inbox_variable(variable: &str) -> bool {
    variable.starts_with("POSTRIDER_CONSUMER_") && variable.ends_with("_INBOX")
}

/// Fails unless each of these variables names exactly one consumer. A misspelt one would leave the file's inbox in use.
pub(crate) fn check_variables(
    inboxes: &BTreeMap<&str, &str>,
    consumers: &[Consumer],
) -> Result<(), ConfigError> {
    let known: Vec<_> = consumers.iter().map(|consumer| inbox_variable(&consumer.name)).collect();
    for variable in inboxes.keys() {
        let cause = match known.iter().filter(|known| known == variable).count() {
            1 => continue,
            0 if known.is_empty() => "the configuration has no [[consumer]] section".to_owned(),
            0 => format!("it names no consumer; expected one of {}", known.join(", ")),
            _ => "it fits the names of several consumers; set inbox in their sections".to_owned(),
        };
        return Err(ConfigError(format!("read {variable}: {cause}")));
    }
    Ok(())
}

/// Parses the sections of the file in `folder`. `origin` maps a byte offset to its line. `inboxes` has the variables that
/// override an `inbox`.
pub(crate) fn read(
    tables: Vec<Spanned<DeValue<'_>>>,
    folder: &Path,
    origin: &dyn Fn(usize) -> Origin,
    inboxes: &BTreeMap<&str, &str>,
) -> Result<Vec<Consumer>, ConfigError> {
    let mut consumers: Vec<Consumer> = Vec::new();
    for table in tables {
        let start = table.span().start;
        let problem =
            |at: usize, what: &str| ConfigError(format!("read the consumer from {}: {what}", origin(at)));
        let mut section = Section::deserialize(ValueDeserializer::from(table))
            .map_err(|error| problem(error.span().map_or(start, |span| span.start), error.message()))?;
        let (mut from, variable) = (origin(start).to_string(), inbox_variable(&section.name));
        if let Some(&text) = inboxes.get(&*variable) {
            // The file's password belongs to the file's server.
            (section.inbox, section.inbox_password_file) = (Some(Inbox::Text(text.to_owned())), None);
            from = format!("{from} and {variable}");
        }
        let consumer = section
            .into_consumer(folder, &from)
            .map_err(|what| ConfigError(format!("read the consumer from {from}: {what}")))?;
        if consumers.iter().any(|other| other.name == consumer.name) {
            let what =
                format!("another section has the name {:?}; list all of its patterns in one", consumer.name);
            return Err(problem(start, &what));
        }
        if let Some(other) = consumers.iter().find(|other| other.queue == consumer.queue) {
            let what = format!(
                "the consumer {:?} already reads the queue {:?}, so each would get only some of its messages; give this one another queue",
                other.name, other.queue
            );
            return Err(problem(start, &what));
        }
        consumers.push(consumer);
    }
    Ok(consumers)
}

impl Section {
    fn into_consumer(mut self, folder: &Path, origin: &str) -> Result<Consumer, String> {
        let texts = [
            ("name", Some(&self.name)),
            ("queue", self.queue.as_ref()),
            ("exchange", self.exchange.as_ref()),
            ("hash_header", self.hash_header.as_ref()),
            ("postgres_user", self.postgres_user.as_ref()),
            ("rabbitmq_user", self.rabbitmq_user.as_ref()),
        ];
        if let Some((key, _)) = texts.iter().find(|(_, text)| text.is_some_and(|text| text.trim().is_empty()))
        {
            return Err(format!("{key} is empty"));
        }
        if self.partitions.is_some_and(|count| count.get() > PARTITIONS_MAX) {
            return Err(format!("partitions: expected 1 to {PARTITIONS_MAX}"));
        }
        if self.hash_header.is_some() && self.partitions.is_none() {
            return Err("hash_header needs partitions".to_owned());
        }
        let inbox = self.inbox_location(folder)?;
        let mut printed = format!("\n[[consumer]]  # {origin}\n");
        for (key, value) in toml::Table::try_from(&self).map_err(|error| error.to_string())? {
            writeln!(printed, "{key} = {value}").expect("writing to a String cannot fail");
        }
        let bind = match self.bind {
            Patterns::One(pattern) => vec![pattern],
            Patterns::Many(patterns) => patterns,
        };
        if bind.is_empty() {
            return Err(
                "bind is empty, so the queue would receive nothing; write [\"#\"] for all events".to_owned()
            );
        }
        for pattern in &bind {
            check_pattern(pattern).map_err(|what| format!("the pattern {pattern:?} in bind {what}"))?;
        }
        Ok(Consumer {
            queue: self.queue.unwrap_or_else(|| self.name.clone()),
            name: self.name,
            bind,
            exchange: self.exchange,
            partitions: self.partitions,
            hash_header: self.hash_header,
            source: self.source,
            inbox,
            history: self.history.unwrap_or(false),
            postgres_user: self.postgres_user,
            rabbitmq_user: self.rabbitmq_user,
            printed,
        })
    }

    /// Parses `inbox`, and masks its password for printing.
    fn inbox_location(&mut self, folder: &Path) -> Result<InboxLocation, String> {
        let password = self.inbox_password_file.as_ref().map(|file| Password::File(folder.join(file)));
        match &mut self.inbox {
            Some(Inbox::Text(text)) => {
                let location = InboxLocation::parse(text.trim(), password);
                *text = SecretUrl::new(text.trim()).to_string();
                location
            }
            Some(Inbox::InOutboxDatabase(false)) => InboxLocation::parse("false", password),
            Some(Inbox::InOutboxDatabase(true)) | None => InboxLocation::parse("true", password),
        }
    }
}

/// Refuses slips that RabbitMQ would bind literally, so that the queue stays empty and its rows are pruned. Wildcards are checked
/// when the queue is declared, because their meaning depends on the type of the exchange.
fn check_pattern(pattern: &str) -> Result<(), &'static str> {
    let is_invisible = |c: char| c.is_control() || matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}');
    if pattern.contains([',', ';']) {
        Err(
            "has a comma or a semicolon; write several patterns as a list, such as [\"order.#\", \"invoice.paid\"]",
        )
    } else if pattern.split('.').any(|word| word != word.trim()) {
        Err("has a space before or after a word; remove it")
    } else if pattern.contains(is_invisible) {
        Err("has an invisible character; type it again")
    } else if pattern.starts_with(['"', '\'', '[', '“', '‘']) {
        Err("begins with a quote or a bracket, which would be part of the routing key; remove it")
    } else if !pattern.is_empty() && pattern.split('.').any(str::is_empty) {
        Err("has a dot without a word beside it; write * for one word or # for any number")
    } else {
        Ok(())
    }
}

impl Consumer {
    /// The queues that hold its messages.
    pub fn queues(&self) -> Vec<String> {
        match self.partitions {
            Some(count) => (0..count.get()).map(|number| format!("{}.{number}", self.queue)).collect(),
            None => vec![self.queue.clone()],
        }
    }

    pub fn has_inbox(&self) -> bool {
        !matches!(self.inbox, InboxLocation::None)
    }

    /// Whether its bindings select a message. An exchange to which the relay does not publish is taken to be bound to those of
    /// the relay, so that only the routing key counts.
    pub fn receives(&self, config: &Config, exchange: &str, routing_key: &str) -> bool {
        config.routes_to(self.exchange.as_deref(), &self.bind, exchange, routing_key)
    }

    /// The connection settings of its inbox, if that is in a database of its own.
    pub fn inbox_server(&self) -> Result<Option<Server>, ConfigError> {
        let InboxLocation::Other(other) = &self.inbox else { return Ok(None) };
        other.server(&self.name).map(Some)
    }

    /// The section with its password masked.
    pub(super) fn printed(&self) -> &str {
        &self.printed
    }
}

impl Config {
    /// The exchanges to which the relay publishes. `None` stands for one whose name depends on the event.
    pub fn exchanges(&self) -> impl Iterator<Item = Option<&str>> {
        let routes = std::iter::once(self).chain(self.routes.iter().map(|route| &route.config));
        let of_tables = self
            .rabbitmq
            .routes
            .iter()
            .filter_map(|route| route.exchange.as_ref())
            .map(|name| name.constant());
        routes.map(|route| route.rabbitmq.exchange.constant()).chain(of_tables)
    }

    /// [`Consumer::receives`] for a queue that has these patterns on the exchange `bound`, or else on the relay's.
    pub fn routes_to(
        &self,
        bound: Option<&str>,
        patterns: &[String],
        exchange: &str,
        routing_key: &str,
    ) -> bool {
        let bound = bound.unwrap_or_else(|| self.rabbitmq.fixed_exchange());
        if exchange != bound && self.publishes_to(bound) {
            return false;
        }
        let ignores_keys = bound == self.rabbitmq.fixed_exchange()
            && matches!(&*self.rabbitmq.exchange_type, "fanout" | "headers");
        ignores_keys || patterns.iter().any(|pattern| matches_topic(pattern, routing_key))
    }

    fn publishes_to(&self, exchange: &str) -> bool {
        !exchange.is_empty() && self.exchanges().any(|name| name.is_none_or(|name| name == exchange))
    }
}
