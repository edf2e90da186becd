//! From the configuration to what the core and the two edges are told.

use std::time::Duration;

use postrider_postgres::{Retention, Server, Subject, TableName, Uuids};
use postrider_rabbitmq::Endpoint;
use postrider_relay as relay;

use crate::config::{
    Config, ConfigError, FurtherRoute, Message, MessageFormat, Route, Scope, Unrouted, split_type_name,
};

/// Where Postgres is.
pub(crate) fn server(config: &Config) -> Result<Server, ConfigError> {
    let url =
        config.postgres.url.as_ref().ok_or_else(|| missing("postgres.url", "POSTRIDER_POSTGRES_URL"))?;
    let server = Server::parse(url.expose()).map_err(|e| ConfigError(format!("read postgres.url: {e}")))?;
    Ok(match &config.postgres.password {
        Some(password) => server.with_password(password.clone()),
        None => server,
    })
}

/// What we watch there.
pub(crate) fn subject(config: &Config) -> Result<Subject, ConfigError> {
    let postgres = &config.postgres;
    let subject = Subject::new(&postgres.slot, &postgres.publication, config.outbox.tables()?)
        .map_err(|e| ConfigError(e.to_string()))?;
    let subject = subject.with_columns(mapping(config)?.required_columns());
    let subject = subject.with_uuids(uuids(config)).with_filters(config.outbox.filtered());
    let subject = subject.with_layout(config.outbox.layout.clone()).with_payload(&config.outbox.payload);
    Ok(if config.routes.is_empty() { subject } else { subject.with_further() })
}

/// Whether a preset needs UUIDs as ids.
fn uuids(config: &Config) -> Option<Uuids> {
    let main = config.message.uuids_by.map(|preset| format!("message.preset = {preset}"));
    let of_route = |route: &FurtherRoute| {
        Some(format!("a [[route]] with message.preset = {}", route.config.message.uuids_by?))
    };
    let wanted_by = main.or_else(|| config.routes.iter().find_map(of_route))?;
    Some(Uuids { column: config.outbox.id.clone(), wanted_by })
}

/// Which rows of the outbox are old.
pub(crate) fn retention(config: &Config, older_than: Duration) -> Retention {
    Retention { older_than, id: config.outbox.id.clone(), occurred_at: config.outbox.occurred_at.clone() }
}

/// The longest wait between attempts to connect.
const RECONNECT_MAX: Duration = Duration::from_secs(5);

/// Where the broker is, and how to publish.
pub(crate) fn publisher(config: &Config) -> Result<postrider_rabbitmq::Settings, ConfigError> {
    let rabbitmq = &config.rabbitmq;
    if rabbitmq.brokers().is_empty() {
        return Err(missing("rabbitmq.url", "POSTRIDER_RABBITMQ_URL"));
    }
    let endpoint = |url: &crate::config::SecretUrl| {
        let endpoint =
            Endpoint::parse(url.expose()).map_err(|e| ConfigError(format!("read rabbitmq.url: {e}")))?;
        Ok(match &rabbitmq.password {
            Some(password) => endpoint.with_password(password.clone()),
            None => endpoint,
        })
    };
    let endpoints = rabbitmq.brokers().iter().map(endpoint).collect::<Result<_, ConfigError>>()?;
    let retry = &config.retry;
    Ok(postrider_rabbitmq::Settings {
        // One that is made for each event is the user's to create.
        exchange: template("rabbitmq.exchange", &rabbitmq.exchange)?
            .constant()
            .unwrap_or_default()
            .to_owned(),
        exchange_type: rabbitmq.exchange_type.clone(),
        declare: rabbitmq.declare,
        lanes: rabbitmq.lanes,
        confirm_timeout: rabbitmq.confirm_timeout,
        heartbeat: rabbitmq.heartbeat,
        // A broker that comes back is found again soon, however long its events may wait for a retry.
        backoff: postrider_rabbitmq::Backoff {
            max: retry.max.min(RECONNECT_MAX),
            first: retry.first.min(RECONNECT_MAX),
            jitter: retry.jitter,
        },
        seed: fastrand::u64(..),
        connection_name: format!("postrider {}", config.postgres.slot),
        ..postrider_rabbitmq::Settings::new(endpoints)
    })
}

/// The limits and habits of the relay.
pub(crate) fn relay(config: &Config) -> Result<relay::Settings, ConfigError> {
    let (rabbitmq, limits, retry) = (&config.rabbitmq, &config.limits, &config.retry);
    Ok(relay::Settings {
        mapping: mapping(config)?,
        lanes: rabbitmq.lanes,
        window_events: rabbitmq.window_events,
        events_per_key: rabbitmq.events_per_key,
        in_flight_events: limits.in_flight_events,
        in_flight_bytes: limits.in_flight_bytes,
        events_per_second: limits.events_per_second,
        slot: config.postgres.slot.clone(),
        backoff: relay::Backoff { first: retry.first, max: retry.max, jitter: retry.jitter },
        attempts: retry.attempts,
        scope: match config.quarantine.scope {
            Scope::Key => relay::QuarantineScope::Key,
            Scope::Event => relay::QuarantineScope::Event,
            Scope::Halt => relay::QuarantineScope::Halt,
        },
        unrouted: match config.quarantine.unrouted {
            Unrouted::Key => relay::Unrouted::Key,
            Unrouted::Event => relay::Unrouted::Event,
            Unrouted::Accept => relay::Unrouted::Accept,
        },
        burst_events: config.quarantine.burst_events,
        retention: config.quarantine.retention,
        report_every: config.postgres.report_every,
        seed: fastrand::u64(..),
    })
}

/// How rows become messages.
pub(crate) fn mapping(config: &Config) -> Result<relay::MappingSettings, ConfigError> {
    let Config { outbox, message, rabbitmq, .. } = config;
    let route = |text: &String| {
        let Route { table, exchange, routing_key } =
            text.parse().map_err(|error| ConfigError(format!("read rabbitmq.routes: {error}")))?;
        Ok(relay::TableRoute { table: relation(&table), exchange, routing_key })
    };
    let source = template("message.source", &message.source)?;
    Ok(relay::MappingSettings {
        tables: outbox.tables()?.iter().map(relation).collect(),
        message_prefix: Some(&*outbox.message_prefix).filter(|prefix| !prefix.is_empty()).map(Box::from),
        canary: config.canary.every.map(|_| canary(config).into()),
        columns: outbox.columns()?,
        extras: outbox.extras()?,
        only: outbox.only(),
        due: outbox.due(),
        exchange: template("rabbitmq.exchange", &rabbitmq.exchange)?,
        routing_key: template("rabbitmq.routing_key", &rabbitmq.routing_key)?,
        routes: rabbitmq.routes.iter().map(route).collect::<Result<_, ConfigError>>()?,
        format: match message.format {
            MessageFormat::Raw => relay::Format::Raw,
            MessageFormat::JsonString => relay::Format::JsonString,
            MessageFormat::Envelope => relay::Format::Envelope,
            MessageFormat::CloudEventsBinary => relay::Format::CloudEventsBinary {
                source,
                prefix: message.cloudevents_prefix.as_str().into(),
            },
            MessageFormat::CloudEventsStructured => relay::Format::CloudEventsStructured { source },
            MessageFormat::Template => relay::Format::Template(template("message.body", &message.body)?),
        },
        shape: shape(message)?,
        message_bytes_max: rabbitmq.message_bytes_max,
        further: config.routes.iter().map(further).collect::<Result<_, ConfigError>>()?,
        ..relay::MappingSettings::default()
    })
}

fn further(route: &FurtherRoute) -> Result<relay::Further, ConfigError> {
    Ok(relay::Further {
        events: route.events.iter().map(|pattern| pattern.as_str().into()).collect(),
        instead: route.instead,
        mapping: mapping(&route.config)?,
    })
}

/// What a message says beside its route and its body.
fn shape(message: &Message) -> Result<relay::Shape, ConfigError> {
    let header =
        |text: &String| text.parse().map_err(|error| ConfigError(format!("read message.headers: {error}")));
    let type_names = message.type_names.iter().filter_map(|text| split_type_name(text));
    Ok(relay::Shape {
        message_id: template("message.id", &message.id)?,
        event_type: template("message.type", &message.event_type)?,
        correlation_id: template("message.correlation_id", &message.correlation_id)?,
        content_type: Some(&*message.content_type).filter(|text| !text.is_empty()).map(Box::from),
        own_headers: message.own_headers,
        text_headers: message.text_headers,
        flat_headers: message.flat_headers,
        headers: message.headers.iter().map(header).collect::<Result<_, _>>()?,
        type_names: type_names.map(|(event_type, name)| (event_type.into(), name.into())).collect(),
        type_name: template("message.type_name", &message.type_name)?,
    })
}

/// The prefix of the slot's test events in the log, and the queue that they go to.
pub(crate) fn canary(config: &Config) -> String {
    format!("postrider.canary.{}", config.postgres.slot)
}

fn template(path: &str, text: &str) -> Result<relay::Template, ConfigError> {
    text.parse().map_err(|error| ConfigError(format!("read {path}: {error}")))
}

/// How the stream names a table.
fn relation(table: &TableName) -> relay::RelationName {
    relay::RelationName::new(&table.schema, &table.table)
}

fn missing(key: &str, variable: &str) -> ConfigError {
    ConfigError(format!(
        "find {key}: it has no default; set {variable}, or {key} in the file that --config names"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Sources;

    /// A panic prints values by their debug form.
    #[test]
    fn no_debug_form_shows_a_secret() {
        let variables = [
            ("POSTRIDER_POSTGRES_URL", "postgres://a:hunter2@b/c?password=hunter2"),
            ("POSTRIDER_RABBITMQ_URLS", "amqp://a:hunter2@b,amqps://a:hunter2@c"),
            ("POSTRIDER_RABBITMQ_MANAGEMENT_URL", "http://a:hunter2@b"),
        ];
        let variables = variables.map(|(name, value)| (name.into(), value.into())).to_vec();
        let loaded = Sources { variables, ..Sources::default() }.load().expect("load");
        let config = &loaded.config;
        let text = format!(
            "{loaded:?}{:?}{:?}{:?}{:?}",
            server(config).expect("a server"),
            subject(config).expect("a subject"),
            publisher(config).expect("a broker"),
            relay(config).expect("limits"),
        );
        assert!(!text.contains("hunter2") && text.contains("***"), "{text}");
    }
}
