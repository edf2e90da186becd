//! A broker connection with one channel and a timeout on every operation.

use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use amqprs::channel::Channel;
use amqprs::connection::{Connection, OpenConnectionArguments};
use anyhow::{Context as _, Result};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::callbacks::{BrokerReply, ChannelCallbacks, ConnectionCallbacks};

/// The timeout for each request.
const LIMIT: Duration = Duration::from_secs(20);
const HEARTBEAT_S: u16 = 10;

/// An open connection. Dropping it attempts to close it.
pub(crate) struct Broker {
    pub(crate) channel: Channel,
    connection: Connection,
    /// Confirms, nacks and returns for published messages.
    pub(super) replies: mpsc::UnboundedReceiver<BrokerReply>,
    /// Why the broker has closed the channel or the connection.
    close_reason: Arc<OnceLock<String>>,
}

impl Broker {
    /// Connects to an `amqp://user:password@host:port/vhost` URL; without a path the vhost is `/`.
    pub(crate) async fn open(url: &str) -> Result<Self> {
        let address = Address::parse(url).context("read the broker's URL")?;
        let mut arguments =
            OpenConnectionArguments::new(&address.host, address.port, &address.user, &address.password);
        arguments.virtual_host(&address.vhost).connection_name("testenv").heartbeat(HEARTBEAT_S);
        let connection = with_timeout("connect to the broker", Connection::open(&arguments)).await?;
        let channel = with_timeout("open a channel", connection.open_channel(None)).await?;
        let close_reason = Arc::default();
        let callbacks = ConnectionCallbacks { close_reason: Arc::clone(&close_reason) };
        with_timeout("register for connection events", connection.register_callback(callbacks)).await?;
        // Without a callback, a consumer cancelled by the broker would wait forever.
        let (sender, replies) = mpsc::unbounded_channel();
        let callbacks = ChannelCallbacks { sender, close_reason: Arc::clone(&close_reason) };
        with_timeout("register for channel events", channel.register_callback(callbacks)).await?;
        Ok(Self { channel, connection, replies, close_reason })
    }

    /// Like [`Self::open`], for a connection that uses `basic.get`.
    ///
    /// On a runtime with several threads, amqprs can process the reply to `basic.get` before it has registered the
    /// caller, and then panics. This function prevents the race by running all tasks of the connection on one thread.
    pub(crate) async fn open_for_get(url: &str) -> Result<Self> {
        static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
            Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("start a thread")
        });
        let url = url.to_owned();
        RUNTIME.spawn(async move { Self::open(&url).await }).await?
    }

    /// Like [`with_timeout`], but adds the close reason to the error.
    pub(crate) async fn request<T>(
        &self,
        what: &str,
        answer: impl Future<Output = Result<T, amqprs::error::Error>>,
    ) -> Result<T> {
        with_timeout(what, answer).await.with_context(|| {
            let why = self.close_reason.get().map_or("no close reason", String::as_str);
            format!("complete a broker request ({why})")
        })
    }

    /// Whether the broker has closed the connection because of a failure of its own.
    pub(super) fn had_internal_error(&self) -> bool {
        self.close_reason.get().is_some_and(|reason| reason.contains("541: INTERNAL_ERROR"))
    }

    /// Closes the connection. On success the broker has read everything that was sent.
    pub(super) async fn close(self) -> Result<()> {
        with_timeout("close the channel", self.channel.close()).await?;
        // The channel's answer is the proof. amqprs can end its tasks before it passes on the connection's answer.
        let closed = async {
            match self.connection.close().await {
                Err(amqprs::error::Error::InternalChannelError(_)) => Ok(()),
                result => result,
            }
        };
        with_timeout("close the connection", closed).await
    }
}

/// Awaits a broker operation with a timeout.
pub(super) async fn with_timeout<T>(
    what: &str,
    answer: impl Future<Output = Result<T, amqprs::error::Error>>,
) -> Result<T> {
    timeout(LIMIT, answer)
        .await
        .with_context(|| format!("{what} within {LIMIT:?}"))?
        .with_context(|| what.to_owned())
}

#[derive(Debug, PartialEq, Eq)]
struct Address {
    user: String,
    password: String,
    host: String,
    port: u16,
    vhost: String,
}

impl Address {
    fn parse(url: &str) -> Result<Self> {
        let rest = url.strip_prefix("amqp://").context("expect amqp://")?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (login, place) = authority.rsplit_once('@').unwrap_or(("guest:guest", authority));
        let (user, password) = login.split_once(':').context("expect user:password")?;
        let (host, port) = place.rsplit_once(':').unwrap_or((place, "5672"));
        let vhost = if path.is_empty() { "/".to_owned() } else { percent_decoded(path)? };
        Ok(Self {
            user: percent_decoded(user)?,
            password: percent_decoded(password)?,
            host: host.to_owned(),
            port: port.parse().context("read the port")?,
            vhost,
        })
    }
}

fn percent_decoded(text: &str) -> Result<String> {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    Ok(decoded.context("decode a part of the URL")?.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_a_vhost_or_mean_the_default() {
        let check = |url: &str, user: &str, host: &str, port, vhost: &str| {
            let address = Address::parse(url).unwrap();
            assert_eq!(
                (&*address.user, &*address.host, address.port, &*address.vhost),
                (user, host, port, vhost)
            );
        };
        check("amqp://127.0.0.1", "guest", "127.0.0.1", 5672, "/");
        check("amqp://a%40b:p%2Fw@localhost:5673/", "a@b", "localhost", 5673, "/");
        check("amqp://u:p@h:1/%2Fshop", "u", "h", 1, "/shop");
        assert_eq!(Address::parse("amqp://u:p%2Fw@h/v").unwrap().password, "p/w");
        for url in ["amqps://h", "amqp://user@h", "amqp://u:p%FF@h", "amqp://u:p@h:port"] {
            assert!(Address::parse(url).is_err(), "{url}");
        }
    }
}
