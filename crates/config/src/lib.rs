//! The configuration: its keys, how it is loaded, and its typed form.
//!
//! [`keys`] declares every key with its type, default and description. [`load`] merges the file, the
//! environment and `--set`, validates each value, and deserialises the result into the structs below, whose
//! fields are documented by their keys. [`check`] enforces the rules that involve several keys, and [`build`]
//! derives the settings of the library crates.

#![expect(missing_docs, reason = "`keys` describes each setting")]

pub mod age;
pub mod build;
mod check;
mod consumer;
mod document;
pub mod json;
mod key;
mod keys;
mod load;
pub mod log_level;
pub mod management_url;
mod options;
mod origin;
mod outbox;
mod preset;
pub mod recorded;
mod render;
mod route;
mod secret;
mod syntax;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use postrider_credentials::Password;
use postrider_postgres::preflight::tables::settings::Settings;
use postrider_relay::{HeaderTemplate, QuarantineScope, Template, Unrouted};
use serde::{Deserialize, Deserializer};

use crate::age::age;

pub use consumer::Consumer;
pub use consumer::inbox::{InboxLocation, InboxLogin, OtherDatabase};
pub use load::{Loaded, Sources};
pub use outbox::{Outbox, TableRoute};
pub use preset::{OUTBOX as OUTBOX_PRESETS, documents as preset_documents};
pub use render::{descriptions, effective, example, keys_reference};
pub use secret::{Secret, SecretUrl};

/// The complete, validated configuration.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    pub postgres: Postgres,
    pub outbox: Outbox,
    pub message: Message,
    pub rabbitmq: RabbitMq,
    pub limits: Limits,
    pub(crate) retry: Retry,
    pub quarantine: Quarantine,
    pub prune: Prune,
    pub recover: Recover,
    pub polling: Polling,
    pub canary: Canary,
    pub http: Http,
    pub log: Log,
    /// The `[[route]]` sections.
    #[serde(skip)]
    pub routes: Vec<ExtraRoute>,
    /// The `[[consumer]]` sections.
    #[serde(skip)]
    pub consumers: Vec<Consumer>,
    /// The settings that the database records.
    #[serde(skip)]
    pub(crate) recorded: Settings,
    /// This is the configuration of `postrider run`, and not of a command that takes the slot for a while.
    #[serde(skip)]
    pub runs_relay: bool,
    /// The values of `--accept-difference`.
    #[serde(skip)]
    pub accepted_differences: Vec<String>,
}

/// A `[[route]]` section, which publishes an additional message for matching events.
#[derive(Clone, Debug)]
pub struct ExtraRoute {
    /// Patterns for `AGGREGATE_TYPE.EVENT_TYPE` with `*` as a wildcard. An empty list matches every event.
    pub(crate) events: Vec<String>,
    /// Matching events skip the default route and all later routes.
    pub(crate) instead: bool,
    /// The configuration with the route's own message settings applied.
    pub config: Config,
}

/// The `[postgres]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Postgres {
    /// Optional because some commands do not need a database.
    pub url: Option<SecretUrl>,
    pub(crate) password_file: Option<PathBuf>,
    /// Reads `password_file` at each login.
    #[serde(skip)]
    pub(crate) password: Option<Password>,
    pub slot: String,
    pub(crate) publication: String,
    #[serde(rename = "report_every_ms", deserialize_with = "milliseconds")]
    pub report_every: Duration,
    pub streaming: bool,
}

/// The `[message]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Message {
    pub(crate) format: MessageFormat,
    pub(crate) body: Template,
    pub id: Template,
    #[serde(rename = "type")]
    pub(crate) event_type: Template,
    pub(crate) correlation_id: Template,
    pub(crate) priority: Template,
    pub(crate) expiration: Template,
    pub reply_to: Template,
    pub(crate) content_encoding: Template,
    pub(crate) content_type: String,
    pub own_headers: bool,
    pub(crate) text_headers: bool,
    pub(crate) flat_headers: bool,
    pub(crate) headers: Vec<HeaderTemplate>,
    pub(crate) type_names: Vec<String>,
    pub(crate) type_name: Template,
    pub(crate) source: Template,
    pub(crate) cloudevents_prefix: String,
    /// The name of the preset, if it converts ids to UUIDs and the user has not overridden `message.id`.
    #[serde(skip)]
    pub(crate) uuid_preset: Option<&'static str>,
}

/// Splits an item of `message.type_names`, which has the form `EVENT_TYPE=NAME`.
pub(crate) fn split_type_name(text: &str) -> Option<(&str, &str)> {
    let (event_type, name) = text.split_once('=')?;
    let (event_type, name) = (event_type.trim(), name.trim());
    (!event_type.is_empty() && !name.is_empty()).then_some((event_type, name))
}

/// The values of `message.format`.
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

/// The `[rabbitmq]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RabbitMq {
    pub url: Option<SecretUrl>,
    /// The alternative to `url`. Use [`RabbitMq::brokers`] to read whichever is set.
    #[serde(default)]
    pub urls: Vec<SecretUrl>,
    pub password_file: Option<PathBuf>,
    /// Reads `password_file` at each login.
    #[serde(skip)]
    pub password: Option<Password>,
    pub management_url: Option<SecretUrl>,
    pub exchange: Template,
    pub exchange_type: String,
    pub declare: bool,
    pub routing_key: Template,
    #[serde(deserialize_with = "parse_each")]
    pub routes: Vec<TableRoute>,
    pub optional_keys: Vec<String>,
    pub lanes: usize,
    pub extra_lanes: usize,
    pub window_events: usize,
    pub events_per_key: usize,
    #[serde(rename = "confirm_timeout_ms", deserialize_with = "milliseconds")]
    pub confirm_timeout: Duration,
    #[serde(rename = "heartbeat_s", deserialize_with = "seconds")]
    pub heartbeat: Duration,
    pub message_bytes_max: usize,
}

impl RabbitMq {
    /// The nodes to try in turn; empty if none is configured.
    pub(crate) fn brokers(&self) -> &[SecretUrl] {
        if self.urls.is_empty() { self.url.as_slice() } else { &self.urls }
    }

    /// Whether `optional_keys` says that a routing key needs no queue.
    pub fn is_optional(&self, routing_key: &str) -> bool {
        self.optional_keys.iter().any(|pattern| postrider_relay::matches_topic(pattern, routing_key))
    }

    /// Returns the exchange's name, or an empty string if it depends on the event.
    pub fn fixed_exchange(&self) -> &str {
        self.exchange.constant().unwrap_or_default()
    }
}

/// The `[limits]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    pub in_flight_events: usize,
    pub in_flight_bytes: usize,
    /// 0 disables spilling.
    pub spill_bytes: u64,
    /// 0 means unlimited.
    pub(crate) events_per_second: u32,
    #[serde(rename = "drain_timeout_ms", deserialize_with = "milliseconds")]
    pub drain_timeout: Duration,
}

/// The `[retry]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Retry {
    pub(crate) attempts: u32,
    #[serde(rename = "first_ms", deserialize_with = "milliseconds")]
    pub(crate) first: Duration,
    #[serde(rename = "max_ms", deserialize_with = "milliseconds")]
    pub(crate) max: Duration,
    pub(crate) jitter: f64,
}

/// The `[quarantine]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Quarantine {
    pub(crate) scope: QuarantineScope,
    pub unrouted: Unrouted,
    pub(crate) burst_events: u32,
    pub auto_retry: bool,
    /// `None` keeps finished rows indefinitely.
    #[serde(rename = "retention_days", deserialize_with = "days_or_never")]
    pub retention: Option<Duration>,
}

/// The `[prune]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Prune {
    /// `None` disables scheduled pruning.
    #[serde(deserialize_with = "age_or_never")]
    pub older_than: Option<Duration>,
    #[serde(rename = "every_s", deserialize_with = "seconds")]
    pub every: Duration,
    #[serde(default, deserialize_with = "parse_some")]
    pub archive_table: Option<postrider_postgres::TableName>,
}

/// The `[recover]` section.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recover {
    pub auto: bool,
    /// Whether the slot is meant to be a failover slot.
    pub failover: bool,
}

impl Config {
    /// Whether the operator has said that this setting is meant to differ from the database's record.
    pub fn accepts_difference(&self, key: &str) -> bool {
        self.accepted_differences.iter().any(|accepted| accepted == key)
    }

    /// Whether the relay recovers by itself. Only an operator can decide about rows whose filtered columns may have changed
    /// since the insert, and about events that would get new ids, which no inbox recognizes as duplicates.
    pub fn recovers(&self) -> bool {
        self.recover.auto && self.outbox.only.is_empty() && !self.outbox.names.id.is_empty()
    }
}

/// The `[polling]` section.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Polling {
    #[serde(rename = "interval_ms", deserialize_with = "milliseconds")]
    pub interval: Duration,
    #[serde(rename = "lease_ms", deserialize_with = "milliseconds")]
    pub lease: Duration,
}

/// The `[canary]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Canary {
    /// `None` disables the canary.
    #[serde(rename = "every_s", deserialize_with = "seconds_or_never")]
    pub every: Option<Duration>,
}

/// The `[http]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Http {
    pub listen: String,
    pub token_file: Option<PathBuf>,
    #[serde(rename = "stalled_after_ms", deserialize_with = "milliseconds")]
    pub stalled_after: Duration,
}

/// The `[log]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Log {
    pub format: LogFormat,
    pub level: String,
}

/// The values of `log.format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

/// An invalid configuration or command line, which makes the process exit with code 2.
///
/// The message is printed after "failed to" and must not contain a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// Deserialises a list of strings through `FromStr`.
fn parse_each<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(input: D) -> Result<Vec<T>, D::Error> {
    let items = Vec::<String>::deserialize(input)?;
    items.iter().map(|item| item.parse().map_err(serde::de::Error::custom)).collect()
}

fn parse_some<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(input: D) -> Result<Option<T>, D::Error> {
    String::deserialize(input)?.parse().map(Some).map_err(serde::de::Error::custom)
}

fn milliseconds<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    u64::deserialize(input).map(Duration::from_millis)
}

fn days_or_never<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    let days = u64::deserialize(input)?;
    Ok((days > 0).then(|| Duration::from_secs(days.saturating_mul(86_400))))
}

fn age_or_never<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(input)?;
    if text.is_empty() { Ok(None) } else { age(&text).map(Some).map_err(serde::de::Error::custom) }
}

fn seconds_or_never<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    let seconds = u64::deserialize(input)?;
    Ok((seconds > 0).then(|| Duration::from_secs(seconds)))
}

fn seconds<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    u64::deserialize(input).map(Duration::from_secs)
}
