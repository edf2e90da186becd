//! The configuration: what every key means to the program, and how it is read.
//!
//! One list of keys ([`keys::KEYS`]) carries names, forms, defaults and meanings; the structs here are
//! its typed side. Sources are laid over each other by [`overlay`], rules between keys live in
//! [`check`]. Units are types in here and stand in the names outside.

pub(crate) mod age;
pub(crate) mod build;
mod check;
mod document;
mod example;
mod key;
mod keys;
mod origin;
mod outbox;
mod overlay;
mod preset;
mod route;
mod secret;
mod syntax;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use postrider_credentials::Password;
use serde::{Deserialize, Deserializer};

use crate::config::age::age;

#[cfg(test)]
pub(crate) use example::readme_rows;
pub(crate) use example::{effective, example, meanings};
pub(crate) use outbox::{Outbox, Route};
pub(crate) use overlay::{Loaded, Sources};
pub(crate) use preset::print as print_preset;
pub(crate) use secret::{Secret, SecretUrl};

/// The effective configuration; complete and checked.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    pub(crate) postgres: Postgres,
    pub(crate) outbox: Outbox,
    pub(crate) message: Message,
    pub(crate) rabbitmq: RabbitMq,
    pub(crate) limits: Limits,
    pub(crate) retry: Retry,
    pub(crate) quarantine: Quarantine,
    pub(crate) prune: Prune,
    pub(crate) canary: Canary,
    pub(crate) http: Http,
    pub(crate) log: Log,
    /// Each `[[route]]`.
    #[serde(skip)]
    pub(crate) routes: Vec<FurtherRoute>,
}

/// A further route of events.
#[derive(Clone, Debug)]
pub(crate) struct FurtherRoute {
    /// Which events, as `AGGREGATE_TYPE.EVENT_TYPE` with `*` for any text; all, if it names none.
    pub(crate) events: Vec<String>,
    /// They go by no later route, and not as the sections above say.
    pub(crate) instead: bool,
    /// How it makes messages.
    pub(crate) config: Config,
}

/// Where the outbox is, and by which slot it is read.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Postgres {
    /// As libpq would take it; without it only `config` runs.
    pub(crate) url: Option<SecretUrl>,
    pub(crate) password_file: Option<PathBuf>,
    /// What `password_file` holds.
    #[serde(skip)]
    pub(crate) password: Option<Password>,
    pub(crate) slot: String,
    pub(crate) publication: String,
    #[serde(rename = "report_every_ms", deserialize_with = "milliseconds")]
    pub(crate) report_every: Duration,
}

/// What a message looks like; templates and lists as written.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Message {
    pub(crate) format: MessageFormat,
    pub(crate) body: String,
    pub(crate) id: String,
    #[serde(rename = "type")]
    pub(crate) event_type: String,
    pub(crate) correlation_id: String,
    /// Empty for that of the payload.
    pub(crate) content_type: String,
    pub(crate) own_headers: bool,
    pub(crate) text_headers: bool,
    pub(crate) flat_headers: bool,
    pub(crate) headers: Vec<String>,
    pub(crate) type_names: Vec<String>,
    pub(crate) type_name: String,
    /// The template as written.
    pub(crate) source: String,
    pub(crate) cloudevents_prefix: String,
    /// The preset that makes UUIDs from ids that are none, where nobody has set `message.id`.
    #[serde(skip)]
    pub(crate) uuids_by: Option<&'static str>,
}

/// `EVENT_TYPE=NAME`.
pub(crate) fn split_type_name(text: &str) -> Option<(&str, &str)> {
    let (event_type, name) = text.split_once('=')?;
    let (event_type, name) = (event_type.trim(), name.trim());
    (!event_type.is_empty() && !name.is_empty()).then_some((event_type, name))
}

/// What a body is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum MessageFormat {
    Raw,
    JsonString,
    Envelope,
    #[serde(rename = "cloudevents-binary")]
    CloudEventsBinary,
    #[serde(rename = "cloudevents-structured")]
    CloudEventsStructured,
    Template,
}

/// Where events go.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RabbitMq {
    pub(crate) url: Option<SecretUrl>,
    /// Empty unless set, like `url`; [`RabbitMq::brokers`] reads both.
    #[serde(default)]
    pub(crate) urls: Vec<SecretUrl>,
    pub(crate) password_file: Option<PathBuf>,
    /// What `password_file` holds.
    #[serde(skip)]
    pub(crate) password: Option<Password>,
    /// Where `doctor` asks about queues; nowhere, unless set.
    pub(crate) management_url: Option<SecretUrl>,
    pub(crate) exchange: String,
    pub(crate) exchange_type: String,
    pub(crate) declare: bool,
    /// The template as written.
    pub(crate) routing_key: String,
    /// As written; each reads as a [`Route`].
    pub(crate) routes: Vec<String>,
    pub(crate) lanes: usize,
    pub(crate) window_events: usize,
    pub(crate) events_per_key: usize,
    #[serde(rename = "confirm_timeout_ms", deserialize_with = "milliseconds")]
    pub(crate) confirm_timeout: Duration,
    #[serde(rename = "heartbeat_s", deserialize_with = "seconds")]
    pub(crate) heartbeat: Duration,
    pub(crate) message_bytes_max: usize,
}

impl RabbitMq {
    /// The nodes to try in turn; empty if none is configured.
    pub(crate) fn brokers(&self) -> &[SecretUrl] {
        if self.urls.is_empty() { self.url.as_slice() } else { &self.urls }
    }
}

/// How much may be in flight, how fast, and how long a shutdown may take.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Limits {
    pub(crate) in_flight_events: usize,
    pub(crate) in_flight_bytes: usize,
    /// 0 is no limit.
    pub(crate) events_per_second: u32,
    #[serde(rename = "drain_timeout_ms", deserialize_with = "milliseconds")]
    pub(crate) drain_timeout: Duration,
}

/// How an event is tried again; the pause doubles from `first` to `max`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Retry {
    pub(crate) attempts: u32,
    #[serde(rename = "first_ms", deserialize_with = "milliseconds")]
    pub(crate) first: Duration,
    #[serde(rename = "max_ms", deserialize_with = "milliseconds")]
    pub(crate) max: Duration,
    /// The share of a pause that is random, 0.0 to 1.0.
    pub(crate) jitter: f64,
}

/// What happens to an event that cannot be delivered.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Quarantine {
    pub(crate) scope: Scope,
    pub(crate) unrouted: Unrouted,
    pub(crate) burst_events: u32,
    /// How long what is settled is kept; 0 days are for ever.
    #[serde(rename = "retention_days", deserialize_with = "days_or_never")]
    pub(crate) retention: Option<Duration>,
}

/// How far a poison event reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Scope {
    /// Later events of the aggregate are parked behind it.
    Key,
    /// Only the event.
    Event,
    /// The relay holds at the first and stores nothing.
    Halt,
}

/// What becomes of an event that no queue is bound for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Unrouted {
    /// Quarantined with its aggregate.
    Key,
    /// Quarantined alone.
    Event,
    /// Counted as delivered.
    Accept,
}

/// When `run` deletes old rows of the outbox.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Prune {
    /// Never, if nothing is set.
    #[serde(deserialize_with = "age_or_never")]
    pub(crate) older_than: Option<Duration>,
    #[serde(rename = "every_s", deserialize_with = "seconds")]
    pub(crate) every: Duration,
}

/// Test events that go round.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Canary {
    /// None are sent, if nothing is set.
    #[serde(rename = "every_s", deserialize_with = "seconds_or_never")]
    pub(crate) every: Option<Duration>,
}

/// The four pages for machines.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Http {
    /// `address:port`; empty is off, port 0 is any.
    pub(crate) listen: String,
    /// Holds what clients have to send for all pages but the probes'.
    pub(crate) token_file: Option<PathBuf>,
    #[serde(rename = "stalled_after_ms", deserialize_with = "milliseconds")]
    pub(crate) stalled_after: Duration,
}

/// What is written to stderr.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Log {
    pub(crate) format: LogFormat,
    /// A level, or a level and overrides by target.
    pub(crate) level: String,
}

/// How a log line looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// A configuration that cannot be used: exit code 2. Fits "failed to {e}" and never holds a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigError(pub(crate) String);

impl std::fmt::Display for ConfigError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConfigError {}

fn milliseconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    u64::deserialize(deserializer).map(Duration::from_millis)
}

fn days_or_never<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let days = u64::deserialize(deserializer)?;
    Ok((days > 0).then(|| Duration::from_secs(days.saturating_mul(86_400))))
}

fn age_or_never<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    if text.is_empty() { Ok(None) } else { age(&text).map(Some).map_err(serde::de::Error::custom) }
}

fn seconds_or_never<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let seconds = u64::deserialize(deserializer)?;
    Ok((seconds > 0).then(|| Duration::from_secs(seconds)))
}

fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    u64::deserialize(deserializer).map(Duration::from_secs)
}
