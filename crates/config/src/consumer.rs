//! Parses `[[consumer]]` sections, which describe the consumers of the relay's events.

use std::fmt::Write as _;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use postrider_credentials::Password;
use postrider_postgres::Server;
use postrider_relay::matches_topic;
use serde::{Deserialize, Serialize};
use toml::Spanned;
use toml::de::{DeValue, ValueDeserializer};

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

/// The database that has a consumer's inbox.
#[derive(Clone, Debug)]
pub enum InboxLocation {
    /// The consumer has no inbox, or one that the relay's operators cannot reach.
    None,
    /// The database of the outbox.
    Outbox,
    Other {
        url: SecretUrl,
        password: Option<Password>,
    },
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
#[serde(untagged, expecting = "expected the URL of the consumer's database, true or false")]
enum Inbox {
    InOutboxDatabase(bool),
    Url(String),
}

/// Parses the sections of the file in `folder`. `origin` maps a byte offset to its line.
pub(crate) fn read(
    tables: Vec<Spanned<DeValue<'_>>>,
    folder: &Path,
    origin: &dyn Fn(usize) -> Origin,
) -> Result<Vec<Consumer>, ConfigError> {
    let mut consumers: Vec<Consumer> = Vec::new();
    for table in tables {
        let start = table.span().start;
        let problem =
            |at: usize, what: &str| ConfigError(format!("read the consumer from {}: {what}", origin(at)));
        let section = Section::deserialize(ValueDeserializer::from(table))
            .map_err(|error| problem(error.span().map_or(start, |span| span.start), error.message()))?;
        let consumer = section.into_consumer(folder, &origin(start)).map_err(|what| problem(start, &what))?;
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
    fn into_consumer(mut self, folder: &Path, origin: &Origin) -> Result<Consumer, String> {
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
        if let InboxLocation::Other { url, .. } = &inbox {
            self.inbox = Some(Inbox::Url(url.to_string()));
        }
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

    /// The password file is not read here, because most commands and relays never connect to an inbox.
    fn inbox_location(&self, folder: &Path) -> Result<InboxLocation, String> {
        let password = self.inbox_password_file.as_ref().map(|file| Password::File(folder.join(file)));
        match (self.inbox.clone(), password) {
            (Some(Inbox::Url(url)), password) => {
                let url = SecretUrl::new(url.trim());
                if url.expose().is_empty() {
                    return Err("inbox is empty; write false if the consumer has none".to_owned());
                }
                Ok(InboxLocation::Other { url, password })
            }
            (_, Some(_)) => Err("inbox_password_file needs a URL in inbox".to_owned()),
            (Some(Inbox::InOutboxDatabase(false)), None) => Ok(InboxLocation::None),
            (Some(Inbox::InOutboxDatabase(true)) | None, None) => Ok(InboxLocation::Outbox),
        }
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
        let InboxLocation::Other { url, password } = &self.inbox else { return Ok(None) };
        let server = Server::parse(url.expose())
            .map_err(|error| ConfigError(format!("read the inbox of the consumer {:?}: {error}", self.name)))?
            .with_url_name("consumer.inbox")
            .allow_pooler();
        Ok(Some(match password {
            Some(password) => server.with_password(password.clone()),
            None => server,
        }))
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
