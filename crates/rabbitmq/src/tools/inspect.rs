//! Checks the exchange and the user's permissions for `doctor`, without changing the broker.
//!
//! A missing exchange is declared in a way that the broker rejects after it has checked the permission, and test
//! messages are published in a transaction that is rolled back.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use lapin::options::{BasicPublishOptions, ExchangeDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Connection, ExchangeKind};
use tokio::select;
use tokio::time::timeout;

use super::connection::LapinConnection;
use super::lapin_error::{describe, reply_code};
use crate::endpoint::Endpoint;
use crate::outage::{Outage, OutageKind, with_timeout};
use crate::settings::Settings;

/// The routing key of the test message.
const ROUTING_KEY: &str = "postrider.doctor";
/// More than an Ethernet packet holds, and less than the smallest frame that lapin accepts.
const PADDING_BYTES: usize = 7500;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for lapin to report why a channel was closed.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of [`inspect`]. Strings are the broker's error messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The state of the configured exchange.
    pub exchange: ExchangeFound,
    /// Whether the user may publish to the exchange; `None` if it is missing.
    pub write: Option<WriteFound>,
    /// How many channels the broker allows on a connection.
    pub channel_max: u16,
}

/// Whether a relay with the given settings can use the exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExchangeFound {
    /// The exchange exists, and declaring it succeeds if the settings require that.
    There,
    /// It does not exist (404).
    Missing(String),
    /// It exists with another type, or is not durable, so the declaration is refused (406).
    Different(String),
    /// The user lacks the `configure` permission to declare it (403).
    Refused(String),
}

/// Whether the user may publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteFound {
    /// The user may publish to the exchange.
    Allowed,
    /// Topic permissions restrict the routing keys, and the test key was refused (403).
    Topics(String),
    /// The user lacks the `write` permission (403).
    Refused(String),
    /// A resource alarm blocks all publishers.
    Blocked(String),
}

/// Connects, checks the exchange and the permissions, and disconnects.
///
/// # Errors
///
/// The connection failed or timed out.
pub async fn inspect(endpoint: &Endpoint, settings: &Settings) -> Result<Inspection, Outage> {
    let broker = LapinConnection::connect(endpoint, settings).await?;
    let checking = check_exchange(&broker.connection, settings);
    let found = with_timeout(endpoint.connect_timeout, "check the exchange", checking).await;
    broker.close(CLOSE_TIMEOUT).await;
    found
}

/// Finds out whether the relay could declare the exchange, which does not exist yet. Returns the broker's reply code and
/// message if it could not.
///
/// # Errors
///
/// The connection failed or timed out.
pub async fn refused_creation(
    endpoint: &Endpoint,
    settings: &Settings,
) -> Result<Option<(u16, String)>, Outage> {
    // RabbitMQ checks the type, the permission and the name before it finds that this argument is not a string.
    const ARGUMENT: &str = "alternate-exchange";
    let broker = LapinConnection::connect(endpoint, settings).await?;
    let declaring = async {
        let mut invalid = FieldTable::default();
        invalid.insert(ARGUMENT.into(), AMQPValue::Boolean(true));
        let Err(error) = declare_with(&broker.connection, settings, invalid).await else { return Ok(None) };
        Ok(Some(refusal("declare the exchange", &error)?).filter(|(_, text)| !text.contains(ARGUMENT)))
    };
    let refused = with_timeout(endpoint.connect_timeout, "declare the exchange", declaring).await;
    broker.close(CLOSE_TIMEOUT).await;
    refused
}

/// Returns the first of these routing keys with which the user may not publish to the exchange, and the refusal. The
/// broker checks the permission even if the exchange does not exist. A missing exchange counts as a refusal unless
/// `settings.declare` is set.
///
/// # Errors
///
/// The connection failed or timed out.
pub async fn first_refused_key<'a>(
    endpoint: &Endpoint,
    settings: &Settings,
    keys: &'a BTreeSet<String>,
) -> Result<Option<(&'a str, WriteFound)>, Outage> {
    let broker = LapinConnection::connect(endpoint, settings).await?;
    let mut events = broker.connection.events_listener().boxed();
    let publishing = async {
        for key in keys {
            match try_write(&broker.connection, &mut events, &settings.exchange, key).await? {
                WriteFound::Allowed => {}
                WriteFound::Blocked(_) => break,
                WriteFound::Refused(reply) if settings.declare && reply.starts_with("404") => break,
                refusal => return Ok(Some((key.as_str(), refusal))),
            }
        }
        Ok(None)
    };
    let refused = with_timeout(endpoint.connect_timeout, "try the routing keys", publishing).await;
    broker.close(CLOSE_TIMEOUT).await;
    refused
}

async fn check_exchange(connection: &Connection, settings: &Settings) -> Result<Inspection, Outage> {
    let mut events = connection.events_listener().boxed();
    let channel_max = connection.configuration().channel_max();
    let passive = Settings { declare: false, ..settings.clone() };
    if let Err(error) = declare_exchange(connection, &passive).await {
        let exchange = ExchangeFound::Missing(refusal("find the exchange", &error)?.1);
        return Ok(Inspection { exchange, write: None, channel_max });
    }
    // `try_write` reads errors from the event stream, so it must precede anything else that can be refused.
    let write = try_write(connection, &mut events, &settings.exchange, ROUTING_KEY).await?;
    if !matches!(write, WriteFound::Blocked(_)) {
        send_large_packets(connection, &passive).await?;
    }
    // A blocked connection would not answer the declaration.
    let redeclare = settings.declare && !matches!(write, WriteFound::Blocked(_));
    let exchange = if redeclare { try_declare(connection, settings).await? } else { ExchangeFound::There };
    Ok(Inspection { exchange, write: Some(write), channel_max })
}

/// Reveals a network path that passes the login but drops larger packets. The broker ignores the arguments of a passive
/// declaration, and even a refusal shows that they have arrived.
async fn send_large_packets(connection: &Connection, passive: &Settings) -> Result<(), Outage> {
    let mut padding = FieldTable::default();
    padding.insert("padding".into(), AMQPValue::LongString(vec![b' '; PADDING_BYTES].into()));
    let mut settings = passive.clone();
    if settings.exchange.is_empty() {
        "amq.direct".clone_into(&mut settings.exchange);
    }
    declare_with(connection, &settings, padding)
        .await
        .or_else(|error| refusal("find the exchange", &error).map(drop))
}

/// Declares the exchange, or checks that it exists. The default exchange always exists and cannot be declared.
async fn declare_exchange(connection: &Connection, settings: &Settings) -> lapin::Result<()> {
    declare_with(connection, settings, FieldTable::default()).await
}

async fn declare_with(
    connection: &Connection,
    settings: &Settings,
    arguments: FieldTable,
) -> lapin::Result<()> {
    if settings.exchange.is_empty() {
        return Ok(());
    }
    let options = ExchangeDeclareOptions { durable: true, passive: !settings.declare, ..Default::default() };
    let name = ShortString::from(settings.exchange.as_str());
    let kind = ExchangeKind::Custom(settings.exchange_type.clone());
    // A refusal closes the channel, so each declaration uses a new one.
    let channel = connection.create_channel().await?;
    channel.exchange_declare(name, kind, options, arguments).await?;
    channel.close(200, ShortString::default()).await
}

/// Redeclares the existing exchange as the relay would at startup.
async fn try_declare(connection: &Connection, settings: &Settings) -> Result<ExchangeFound, Outage> {
    let Err(error) = declare_exchange(connection, settings).await else { return Ok(ExchangeFound::There) };
    Ok(match refusal("declare the exchange", &error)? {
        (403, text) => ExchangeFound::Refused(text),
        (_, text) => ExchangeFound::Different(text),
    })
}

/// Tests the `write` permission. RabbitMQ checks permissions at publish time, but routes a transactional
/// message only on commit.
async fn try_write(
    connection: &Connection,
    events: &mut BoxStream<'static, lapin::Event>,
    exchange: &str,
    routing_key: &str,
) -> Result<WriteFound, Outage> {
    let short = |text| {
        let reason = "name the exchange and the routing key: over 255 bytes";
        ShortString::try_new(text).map_err(|_| Outage::new(OutageKind::Exchange, reason.to_owned()))
    };
    let (name, routing_key) = (short(exchange)?, short(routing_key)?);
    let publishing = async {
        let channel = connection.create_channel().await?;
        channel.tx_select().await?;
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        channel.basic_publish(name, routing_key, options, &[], BasicProperties::default()).await?;
        channel.tx_rollback().await?;
        channel.close(200, ShortString::default()).await
    };
    let error = select! {
        biased;
        // A blocked connection would never answer the rollback.
        Some(notification) = notification(events) => match notification {
            Notification::Blocked(reason) => return Ok(WriteFound::Blocked(reason)),
            Notification::Refused(error) => error,
        },
        published = publishing => match published {
            Ok(()) => return Ok(WriteFound::Allowed),
            // If the channel closed before the rollback was sent, the reason is only in the event stream.
            Err(error) if reply_code(&error).is_none() => match timeout(CLOSE_REASON_TIMEOUT, notification(events)).await {
                Ok(Some(Notification::Refused(reply))) => reply,
                Ok(Some(Notification::Blocked(_)) | None) | Err(_) => error,
            },
            Err(error) => error,
        },
    };
    Ok(match refusal("publish to the exchange", &error)?.1 {
        // RabbitMQ's message is "access to topic 'key' in exchange 'name' … refused".
        text if text.contains("access to topic ") => WriteFound::Topics(text),
        text => WriteFound::Refused(text),
    })
}

/// A notification that the broker sends unprompted.
enum Notification {
    Blocked(String),
    /// The broker closed a channel with this error.
    Refused(lapin::Error),
}

async fn notification(events: &mut BoxStream<'static, lapin::Event>) -> Option<Notification> {
    while let Some(event) = events.next().await {
        match event {
            lapin::Event::ConnectionBlocked(reason) => return Some(Notification::Blocked(reason)),
            lapin::Event::Error(error) if reply_code(&error).is_some() => {
                return Some(Notification::Refused(error));
            }
            _ => {}
        }
    }
    None
}

/// Returns the reply code and message of a broker error. Any other error is an outage.
fn refusal(step: &str, error: &lapin::Error) -> Result<(u16, String), Outage> {
    match reply_code(error) {
        // A limit on channels closes the connection, and says nothing about the exchange.
        Some(code @ 530) => {
            Err(Outage::new(OutageKind::of_login(code), format!("{step}: {}", describe(error))))
        }
        Some(code) => Ok((code, describe(error))),
        None => Err(Outage::new(OutageKind::Broken, format!("{step}: {}", describe(error)))),
    }
}
