//! Opens the publisher's connection: authenticates, negotiates limits, opens the vhost and declares the
//! exchange. Each step has its own timeout and kind of outage.

use std::fmt::Display;
use std::time::Duration;

use amq_protocol::auth::Credentials;
use amq_protocol::protocol::{AMQPClass, connection, exchange};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use amq_protocol::uri::SASLMechanism;
use futures_util::TryFutureExt as _;

use super::decode::ServerFrame;
use super::socket::AmqpSocket;
use super::transport::{connect, read_password};
use crate::endpoint::Endpoint;
use crate::outage::{NOT_ALLOWED, Outage, OutageKind, with_timeout};
use crate::settings::Settings;
use crate::url_mistake::Symptom;

/// An open connection and its negotiated parameters.
pub(crate) struct OpenConnection {
    pub(crate) socket: AmqpSocket,
    pub(crate) channel_max: u16,
    /// `None` if heartbeats are disabled.
    pub(crate) heartbeat: Option<Duration>,
    pub(crate) peer: String,
    /// The version that the broker announced.
    pub(crate) version: Option<String>,
    pub(crate) cluster_name: String,
}

/// Why an expected reply did not arrive.
enum HandshakeError {
    Closed { code: u16, text: String },
    Lost(String),
}

impl OpenConnection {
    /// Connects to the endpoint and declares the exchange, or checks that it exists.
    pub(crate) async fn open(endpoint: &Endpoint, settings: &Settings) -> Result<Self, Outage> {
        let mut connection = Self::connect(endpoint, settings).await?;
        let step = if settings.declare {
            format!("declare exchange {:?} as durable {}", settings.exchange, settings.exchange_type)
        } else {
            format!("find exchange {:?}", settings.exchange)
        };
        let short = |what: &str, text: &str| {
            ShortString::try_new(text).ok().filter(|_| !text.contains('\0')).ok_or_else(|| {
                Outage::new(
                    OutageKind::Exchange,
                    format!(
                        "declare the exchange: its {what} is longer than 255 bytes, or contains a zero byte"
                    ),
                )
            })
        };
        let declare = exchange::Declare {
            exchange: short("name", &settings.exchange)?,
            kind: short("type", &settings.exchange_type)?,
            passive: !settings.declare,
            durable: true,
            ..exchange::Declare::default()
        };
        let ensuring = ensure_exchange(&mut connection.socket, declare).map_err(|error| {
            let is_limit = matches!(error, HandshakeError::Closed { code: NOT_ALLOWED, .. });
            let outage = error.outage(&step, |_| OutageKind::Exchange);
            if is_limit { outage.with_channel_hint(settings.lanes) } else { outage }
        });
        with_timeout(endpoint.connect_timeout, "declare or check the exchange", ensuring).await?;
        Ok(connection)
    }

    /// Logs in only to learn the connection's parameters, and closes it again.
    async fn probe(endpoint: &Endpoint, settings: &Settings) -> Result<Self, Outage> {
        let mut connection = Self::connect(endpoint, settings).await?;
        connection.socket.out.close(0);
        let closed = wait_for_frame(&mut connection.socket, ServerFrame::CloseOk);
        // A clean close only avoids a warning in the broker's log.
        let _ = tokio::time::timeout(endpoint.connect_timeout, closed).await;
        Ok(connection)
    }

    /// Connects, logs in and opens the vhost.
    async fn connect(endpoint: &Endpoint, settings: &Settings) -> Result<Self, Outage> {
        let password = read_password(endpoint).await?;
        let mut socket = AmqpSocket::new(connect(endpoint).await?);
        wait_for_greeting(&mut socket, endpoint).await?;
        let step = endpoint.login_step();
        let login = log_in(socket, endpoint, &password, settings)
            .map_err(|error| error.outage(&step, OutageKind::of_login));
        with_timeout(endpoint.connect_timeout, &step, login).await
    }
}

/// Connects and returns the broker's major version.
pub(crate) async fn major_version(endpoint: &Endpoint, settings: &Settings) -> Result<Option<u32>, Outage> {
    Ok(release_series(endpoint, settings).await?.map(|(major, _)| major))
}

/// Connects and returns the broker's major and minor version, which lapin does not expose.
pub async fn release_series(endpoint: &Endpoint, settings: &Settings) -> Result<Option<(u32, u32)>, Outage> {
    let version = OpenConnection::probe(endpoint, settings).await?.version.unwrap_or_default();
    let mut numbers = version.split('.').map_while(|number| number.parse().ok());
    Ok(numbers.next().map(|major| (major, numbers.next().unwrap_or(0))))
}

/// Connects and returns the name of the broker's cluster. Unless one is configured, it is that of the node which answers.
pub async fn cluster_name(endpoint: &Endpoint, settings: &Settings) -> Result<String, Outage> {
    Ok(OpenConnection::probe(endpoint, settings).await?.cluster_name)
}

/// Connects and returns the negotiated maximum frame size in bytes.
pub async fn agreed_frame_max(endpoint: &Endpoint, settings: &Settings) -> Result<usize, Outage> {
    Ok(OpenConnection::probe(endpoint, settings).await?.socket.frame_max)
}

/// Sends the protocol header, and waits until the server has answered with a frame. That frame is left unread.
async fn wait_for_greeting(socket: &mut AmqpSocket, endpoint: &Endpoint) -> Result<(), Outage> {
    let (limit, step) = (endpoint.connect_timeout, endpoint.login_step());
    let broken = |why: &dyn Display| Outage::new(OutageKind::Broken, format!("{step}: {why}"));
    socket.out.protocol_header();
    let greeting = async {
        while !socket.has_frame().map_err(|error| (Symptom::NotAmqp, broken(&error)))? {
            socket.transfer().await.map_err(|error| (Symptom::of(&error), broken(&error)))?;
        }
        Ok(())
    };
    let result = tokio::time::timeout(limit, greeting).await;
    result
        .unwrap_or_else(|_| Err((Symptom::NoAnswer, Outage::silent(&step, limit))))
        .map_err(|(symptom, outage)| symptom.explain(outage, endpoint))
}

/// Authenticates, negotiates the limits and opens the vhost.
async fn log_in(
    mut socket: AmqpSocket,
    endpoint: &Endpoint,
    password: &str,
    settings: &Settings,
) -> Result<OpenConnection, HandshakeError> {
    let mechanism = match endpoint.mechanism {
        mechanism @ (SASLMechanism::External | SASLMechanism::AMQPlain) => mechanism,
        _ => SASLMechanism::Plain,
    };
    let start = wait_for(&mut socket, |frame| match frame {
        ServerFrame::Start { mechanisms, version, cluster_name } => Some((
            mechanisms.split(' ').any(|offered| offered == mechanism.name()),
            version.clone(),
            cluster_name.clone(),
        )),
        _ => None,
    });
    let (offered, version, cluster_name) = start.await?;
    if !offered {
        return Err(HandshakeError::Lost(format!("the broker does not offer the mechanism {mechanism}")));
    }
    socket.out.connection_method(connection::AMQPMethod::StartOk(connection::StartOk {
        client_properties: client_properties(settings),
        mechanism: mechanism.name().into(),
        response: Credentials::new(endpoint.login().into(), password.into()).sasl_auth_string(mechanism),
        locale: "en_US".into(),
    }));
    let tune = wait_for(&mut socket, |frame| match frame {
        ServerFrame::Tune { channel_max, frame_max, heartbeat_s } => {
            Some((*channel_max, *frame_max, *heartbeat_s))
        }
        _ => None,
    });
    let (channel_max, frame_max, heartbeat_s) = tune.await?;
    let channel_max = lower_limit(endpoint.channel_max, channel_max);
    let frame_max = lower_limit(endpoint.frame_max, frame_max);
    let requested = endpoint.requested_heartbeat_s(settings.heartbeat);
    let heartbeat_s = if requested == 0 { 0 } else { lower_limit(requested, heartbeat_s) };
    let limits = connection::TuneOk { channel_max, frame_max, heartbeat: heartbeat_s };
    socket.out.connection_method(connection::AMQPMethod::TuneOk(limits));
    // `Endpoint` has checked that the name fits into a short string.
    let open = connection::Open { virtual_host: endpoint.vhost.as_str().into() };
    socket.out.connection_method(connection::AMQPMethod::Open(open));
    // Both peers must accept 4,096 bytes whatever was negotiated (section 4.2.3).
    socket.frame_max = usize::try_from(frame_max).unwrap_or(usize::MAX).max(socket.frame_max);
    wait_for_frame(&mut socket, ServerFrame::Opened).await?;
    let channel_max = if channel_max == 0 { u16::MAX } else { channel_max };
    let heartbeat = (heartbeat_s > 0).then(|| Duration::from_secs(heartbeat_s.into()));
    let (peer, frame_max) = (endpoint.peer(), socket.frame_max);
    tracing::debug!(channel_max, heartbeat_s, frame_max, "logged in to RabbitMQ at {peer}");
    Ok(OpenConnection { socket, channel_max, heartbeat, peer, version, cluster_name })
}

/// Returns the stricter of two limits, where zero means no limit.
fn lower_limit<T: Ord + From<u8>>(ours: T, theirs: T) -> T {
    if ours == T::from(0) || theirs == T::from(0) { ours.max(theirs) } else { ours.min(theirs) }
}

/// The properties shown in the management UI, and the protocol extensions that the publisher supports.
fn client_properties(settings: &Settings) -> FieldTable {
    let mut capabilities = FieldTable::default();
    for name in ["publisher_confirms", "basic.nack", "connection.blocked", "authentication_failure_close"] {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    let mut properties = FieldTable::default();
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    for (name, text) in [
        ("connection_name", settings.connection_name.as_str()),
        ("product", "postrider"),
        ("version", env!("CARGO_PKG_VERSION")),
    ] {
        properties.insert(name.into(), AMQPValue::LongString(text.into()));
    }
    properties
}

/// Declares the exchange on a temporary channel. The default exchange always exists and cannot be declared.
async fn ensure_exchange(socket: &mut AmqpSocket, declare: exchange::Declare) -> Result<(), HandshakeError> {
    if declare.exchange.as_str().is_empty() {
        return Ok(());
    }
    socket.out.open_channel(1);
    socket.out.method(1, AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare)));
    wait_for_frame(socket, ServerFrame::Declared).await?;
    socket.out.close(1);
    wait_for_frame(socket, ServerFrame::ChannelCloseOk).await
}

async fn wait_for_frame(socket: &mut AmqpSocket, wanted: ServerFrame<'_>) -> Result<(), HandshakeError> {
    wait_for(socket, |frame| (*frame == wanted).then_some(())).await
}

/// Reads frames until `wanted` accepts one, or the broker closes the channel or the connection.
async fn wait_for<T>(
    socket: &mut AmqpSocket,
    wanted: impl Fn(&ServerFrame<'_>) -> Option<T>,
) -> Result<T, HandshakeError> {
    loop {
        while let Some((_, frame)) = socket.next().map_err(|error| HandshakeError::Lost(error.to_string()))? {
            if let Some(found) = wanted(&frame) {
                return Ok(found);
            }
            if let ServerFrame::Closed { code, text } | ServerFrame::ChannelClosed { code, text } = frame {
                return Err(HandshakeError::Closed { code, text });
            }
        }
        socket.drop_parsed();
        socket.transfer().await.map_err(|error| HandshakeError::Lost(error.to_string()))?;
    }
}

impl HandshakeError {
    fn outage(self, step: &str, kind: impl Fn(u16) -> OutageKind) -> Outage {
        match self {
            Self::Closed { code, text } => Outage::new(kind(code), format!("{step}: {code} {text}")),
            Self::Lost(why) => Outage::new(OutageKind::Broken, format!("{step}: {why}")),
        }
    }
}
