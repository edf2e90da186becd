//! A lapin connection with timeouts on every step of connecting.
//!
//! lapin performs I/O on its own thread, which never exits if the connection is dropped while the broker is
//! frozen or blocked. [`LapinConnection`] therefore keeps a duplicate of the socket and shuts it down on
//! drop.

use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd as _;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use lapin::options::ConfirmSelectOptions;
use lapin::tcp::{AsyncTcpStream, RustlsConnector};
use lapin::types::{LongString, ShortString};
use lapin::uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo};
use lapin::{Channel, Connection, ConnectionProperties};
use tokio::time::timeout;

use super::lapin_error::{describe, reply_code};
use crate::endpoint::Endpoint;
use crate::outage::{Outage, OutageKind, with_timeout};
use crate::protocol::transport::{configure, connect_tcp, finish_tls, read_password};
use crate::settings::Settings;
use crate::url_mistake::Symptom;

/// An open connection.
pub(crate) struct LapinConnection {
    pub(crate) connection: Connection,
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
        let options = configure(tcp.get_ref());
        let socket = options.and(socket).map_err(|error| {
            Outage::new(OutageKind::Unreachable, format!("prepare the socket to {peer}: {error}"))
        })?;

        if let Some(config) = config {
            let connector = RustlsConnector::from(config);
            stream = finish_tls(endpoint, stream.into_rustls(&connector, endpoint.server_name())).await?;
        }

        let opening = postrider_amqp::open(uri(endpoint, password, settings), stream, properties(settings));
        let step = endpoint.login_step();
        let (opened, version) = postrider_amqp::with_server_version(timeout(limit, opening)).await;
        let (symptom, outage) = match opened {
            Ok(Ok(connection)) => {
                return Ok(Self { connection, endpoint: endpoint.clone(), _socket: socket });
            }
            Ok(Err(error)) => (symptom(&error), refused(&step, &error)),
            Err(_) => (Symptom::NoAnswer, Outage::silent(&step, limit)),
        };
        // The version is part of the broker's greeting.
        Err(if version.is_some() { outage } else { symptom.explain(outage, endpoint) })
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

    /// Opens a channel in confirm mode.
    pub(crate) async fn confirm_channel(&self) -> lapin::Result<Channel> {
        let channel = self.connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(channel)
    }

    /// Like [`Self::confirm_channel`], but a failure or a timeout is an outage.
    pub(crate) async fn confirm_channel_within(&self, limit: Duration) -> Result<Channel, Outage> {
        with_timeout(limit, "open a channel", self.confirm_channel().map_err(|error| self.lost(&error))).await
    }

    /// Describes the loss of this connection.
    pub(crate) fn lost(&self, error: &lapin::Error) -> Outage {
        let kind = match error.kind() {
            lapin::ErrorKind::ProtocolError(_) => OutageKind::Closed,
            lapin::ErrorKind::MissingHeartbeatError => OutageKind::Silent,
            _ => OutageKind::Broken,
        };
        Outage::new(kind, format!("keep the connection to {}: {}", self.endpoint.peer(), describe(error)))
    }

    /// Closes the connection, waiting at most `limit` for the broker's reply.
    pub(crate) async fn close(&self, limit: Duration) {
        // The result does not matter, because the socket is shut down next.
        let _ = timeout(limit, self.connection.close(200, ShortString::default())).await;
    }
}

fn uri(endpoint: &Endpoint, password: String, settings: &Settings) -> AMQPUri {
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
            heartbeat: Some(endpoint.requested_heartbeat_s(settings.heartbeat)),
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

/// Classifies a failure before the broker's greeting.
fn symptom(error: &lapin::Error) -> Symptom {
    match error.kind() {
        lapin::ErrorKind::IOError(error) => Symptom::of(error),
        lapin::ErrorKind::ParsingError(_) | lapin::ErrorKind::InvalidProtocolVersion(_) => Symptom::NotAmqp,
        _ => Symptom::Explained,
    }
}

/// Classifies a failed login.
fn refused(step: &str, error: &lapin::Error) -> Outage {
    let kind = reply_code(error).map_or(OutageKind::Broken, OutageKind::of_login);
    Outage::new(kind, format!("{step}: {}", describe(error)))
}
