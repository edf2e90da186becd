//! A lapin connection with timeouts on every step of connecting.
//!
//! lapin performs I/O on its own thread, which never exits if the connection is dropped while the broker is
//! frozen or blocked. [`LapinConnection`] therefore keeps a duplicate of the socket and shuts it down on
//! drop.

use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use lapin::options::ConfirmSelectOptions;
use lapin::tcp::{AsyncTcpStream, RustlsConnector};
use lapin::types::{LongString, ShortString};
use lapin::uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo};
use lapin::{Channel, Connection, ConnectionProperties};
use tokio::time::timeout;

use crate::amqp::transport::{connect_tcp, read_password};
use crate::endpoint::Endpoint;
use crate::outage::{Outage, OutageKind, describe, server_error, with_timeout};
use crate::settings::Settings;

/// An open connection and its event stream.
pub(crate) struct LapinConnection {
    pub(crate) connection: Arc<Connection>,
    pub(crate) events: BoxStream<'static, lapin::Event>,
    pub(crate) peer: String,
    pub(crate) endpoint: Endpoint,
    _socket: Socket,
}

/// A duplicate of the connection's socket, which is shut down on drop.
struct Socket(TcpStream);

impl Drop for Socket {
    fn drop(&mut self) {
        // Fails only if the connection is gone already.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

impl LapinConnection {
    /// Connects, logs in and opens the vhost.
    pub(crate) async fn connect(endpoint: &Endpoint, settings: &Settings) -> Result<Self, Outage> {
        let (peer, limit) = (endpoint.peer(), endpoint.connect_timeout);
        let runtime = lapin::runtime::default_runtime()
            .map_err(|error| Outage::new(OutageKind::Broken, format!("find the runtime: {error}")))?;
        let password = read_password(endpoint).await?;
        let (mut stream, config) =
            connect_tcp(endpoint, |address| AsyncTcpStream::connect(&runtime, address)).await?;
        let AsyncTcpStream::Plain(tcp) = &stream else { unreachable!("TLS comes after TCP") };
        let socket = tcp.get_ref().as_fd().try_clone_to_owned().map(|socket| Socket(socket.into()));
        let options = tcp.get_ref().set_nodelay(true);
        let socket = options.and(socket).map_err(|error| {
            Outage::new(OutageKind::Unreachable, format!("prepare the socket to {peer}: {error}"))
        })?;

        if let Some(config) = config {
            let step = format!("agree on TLS with {peer}");
            let name = endpoint.tls.as_ref().and_then(|files| files.server_name.as_ref());
            let handshake = async {
                let connector = RustlsConnector::from(config);
                let stream = stream.into_rustls(&connector, name.unwrap_or(&endpoint.host)).await;
                stream.map_err(|error| Outage::new(OutageKind::Tls, format!("{step}: {error}")))
            };
            stream = with_timeout(limit, &step, handshake).await?;
        }

        let opening = postrider_amqp::open(uri(endpoint, password, settings), stream, properties(settings));
        let step = format!("log in to {peer} as {:?} on vhost {:?}", endpoint.login(), endpoint.vhost);
        let opening = async { opening.await.map_err(|error| refused(&step, &error)) };
        let connection = with_timeout(limit, &step, opening).await?;
        Ok(Self {
            events: connection.events_listener().boxed(),
            connection: Arc::new(connection),
            peer,
            endpoint: endpoint.clone(),
            _socket: socket,
        })
    }

    /// Connects to the first endpoint that accepts the login.
    pub(crate) async fn connect_any(settings: &Settings) -> Result<Self, Outage> {
        let mut last = Outage::new(OutageKind::Unreachable, "connect: no endpoint is given".to_owned());
        for endpoint in &settings.endpoints {
            match Self::connect(endpoint, settings).await {
                Ok(broker) => return Ok(broker),
                Err(outage) => last = outage,
            }
        }
        Err(last)
    }

    /// Closes the connection, waiting at most `limit` for the broker's reply.
    pub(crate) async fn close(&mut self, limit: Duration) {
        // The result does not matter, because the socket is shut down next.
        let _ = timeout(limit, self.connection.close(200, ShortString::default())).await;
    }
}

/// Opens a channel in confirm mode.
pub(crate) async fn open_confirm_channel(connection: Arc<Connection>) -> lapin::Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    Ok(channel)
}

fn uri(endpoint: &Endpoint, password: String, settings: &Settings) -> AMQPUri {
    let heartbeat = u16::try_from(settings.heartbeat.as_secs()).unwrap_or(u16::MAX);
    AMQPUri {
        // TLS, if any, is already established on the stream that lapin receives.
        scheme: AMQPScheme::AMQP,
        authority: AMQPAuthority {
            userinfo: AMQPUserInfo { username: endpoint.login().to_owned(), password },
            host: endpoint.host.clone(),
            port: endpoint.port,
        },
        vhost: endpoint.vhost.clone(),
        query: AMQPQueryString {
            frame_max: Some(endpoint.frame_max),
            channel_max: Some(endpoint.channel_max),
            heartbeat: Some(endpoint.heartbeat_s.unwrap_or(heartbeat)),
            connection_timeout: None,
            auth_mechanism: Some(endpoint.mechanism),
        },
    }
}

/// The client properties shown in the management UI. Auto-recovery stays off because it hides lost confirms.
fn properties(settings: &Settings) -> ConnectionProperties {
    let text = |text: &str| LongString::from(text);
    ConnectionProperties::default()
        .with_connection_name(text(&settings.connection_name))
        .with_client_property("product".into(), text("postrider"))
        .with_client_property("version".into(), text(env!("CARGO_PKG_VERSION")))
}

/// Classifies a failed login.
fn refused(step: &str, error: &lapin::Error) -> Outage {
    let kind = server_error(error).map_or(OutageKind::Broken, |reply| OutageKind::of_login(reply.get_id()));
    Outage::new(kind, format!("{step}: {}", describe(error)))
}
