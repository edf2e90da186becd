//! The task behind an SQL connection, and what it does about commits that wait for a synchronous standby.
//!
//! PostgreSQL reports a cancelled wait as a successful commit with a warning, so the task counts those warnings. A waiting
//! server process also does not notice that its client has left. If a connection is dropped before a call has been
//! answered, the call is therefore cancelled unless it ends soon.

use std::future::poll_fn;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{self, AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::{AsyncMessage, CancelToken, Connection};

use super::channel_binding::Preconnected;
use super::server::Server;
use super::socket::Duplex;

/// The server function that warns about a cancelled wait. The warning has no SQLSTATE of its own, and is translated.
const WAIT_ROUTINE: &str = "SyncRepWaitForLSN";
/// How long a dropped connection waits for its answer. Most calls end within it, and need no second connection.
const CANCEL_AFTER: Duration = Duration::from_millis(200);
/// How long a cancel request can keep a dropped connection open, and delay the end of the process.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// Drives one connection until it is dropped.
pub(super) struct Driver {
    /// Returns whether the server has answered every call.
    task: JoinSet<bool>,
    cancelled_waits: Arc<AtomicU64>,
    /// The number of the latest call. The server answers calls in order.
    started: AtomicU64,
    answered: AtomicU64,
    /// Sends a cancel request. The mutex only makes the future `Sync`.
    cancel: Mutex<Option<BoxFuture<'static, ()>>>,
}

/// The answer to a call.
pub(super) struct Answer<T> {
    pub(super) value: T,
    /// A transaction has committed during the call, but the synchronous standbys may not have it.
    pub(super) is_unreplicated: bool,
}

impl Driver {
    pub(super) fn spawn<S, T>(mut connection: Connection<S, T>, cancel: BoxFuture<'static, ()>) -> Self
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (mut task, cancelled_waits) = (JoinSet::new(), Arc::new(AtomicU64::new(0)));
        let counter = Arc::clone(&cancelled_waits);
        task.spawn(async move {
            while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
                match message {
                    Ok(AsyncMessage::Notice(notice)) if notice.routine() == Some(WAIT_ROUTINE) => {
                        counter.fetch_add(1, SeqCst);
                    }
                    Ok(_) => {}
                    Err(error) => {
                        tracing::debug!("the admin connection ended: {error}");
                        return false;
                    }
                }
            }
            true
        });
        let (started, answered) = Default::default();
        Self { task, cancelled_waits, started, answered, cancel: Mutex::new(Some(cancel)) }
    }

    /// Awaits a call of this connection's client.
    pub(super) async fn call<T>(&self, call: impl Future<Output = T>) -> Answer<T> {
        let (number, waits) = (self.started.fetch_add(1, SeqCst) + 1, self.cancelled_waits.load(SeqCst));
        let value = call.await;
        self.answered.fetch_max(number, SeqCst);
        Answer { value, is_unreplicated: self.cancelled_waits.load(SeqCst) != waits }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if self.answered.get_mut() == self.started.get_mut() {
            return;
        }
        let cancel = self.cancel.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        let (Some(cancel), Ok(runtime)) = (cancel, Handle::try_current()) else { return };
        let mut task = std::mem::take(&mut self.task);
        let request = async move {
            if let Ok(Some(Ok(true))) = timeout(CANCEL_AFTER, task.join_next()).await {
                return;
            }
            let cancelled = async {
                cancel.await;
                // A pooler forwards the request only while the client is connected.
                task.join_next().await;
            };
            timeout(CANCEL_TIMEOUT, cancelled).await.ok();
        };
        let mut requests = cancel_requests();
        while requests.try_join_next().is_some() {}
        requests.spawn_on(request, &runtime);
    }
}

/// Sends a cancel request, and waits until the server closes the connection, as libpq does.
///
/// tokio-postgres would shut the socket down at once. Older `PgBouncer` releases can crash if a client does that while its
/// request is being forwarded, so the library only encodes the request here.
pub(super) async fn send_cancel_request(token: &CancelToken, mut socket: impl Duplex) -> io::Result<()> {
    let (encoder, mut request) = io::duplex(1024);
    token.cancel_query_raw(encoder, Preconnected(None)).await.map_err(io::Error::other)?;
    io::copy(&mut request, &mut socket).await?;
    io::copy(&mut socket, &mut io::sink()).await.map(drop)
}

/// The cancel requests that are being sent.
fn cancel_requests() -> MutexGuard<'static, JoinSet<()>> {
    static REQUESTS: LazyLock<Mutex<JoinSet<()>>> = LazyLock::new(Mutex::default);
    REQUESTS.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Server {
    /// Waits until the statements of all dropped connections are cancelled. Call it before the runtime shuts down.
    pub async fn finish_cancel_requests() {
        // An aborted task drops its connections only when the runtime next schedules it.
        tokio::task::yield_now().await;
        let mut requests = std::mem::take(&mut *cancel_requests());
        while requests.join_next().await.is_some() {}
    }
}
