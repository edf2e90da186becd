//! Accepts HTTP connections and limits their number, rate and duration.
//!
//! The server shares a thread with the relay, so clients may use only a bounded amount of CPU and memory. A
//! new connection is always accepted, so that idle clients cannot lock out a health probe.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_io_timeout::TimeoutStream;

use super::admission::Admission;

/// At this limit, a new connection evicts the one that has been idle longest.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// The maximum size of the request line and headers. This is also the smallest buffer that hyper allows.
const HEAD_BYTES_MAX: usize = 8192;
/// The minimum time between responses across all clients. During a flood, a probe waits for at most
/// `CONNECTIONS_MAX` of these intervals.
const RESPONSE_INTERVAL: Duration = Duration::from_millis(4);
const ACCEPT_INTERVAL: Duration = Duration::from_millis(1);

/// Timeouts for slow clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// Time allowed for sending the request headers, counted from the connection or the previous response.
    pub(super) head: Duration,
    /// Time for which a write to the client may block.
    pub(super) response: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { head: Duration::from_secs(30), response: Duration::from_secs(30) }
    }
}

/// Serves `listener` until `stop` changes, and then waits for the responses in progress.
pub(super) async fn serve(
    listener: TcpListener,
    router: Router,
    admission: Admission,
    timeouts: Timeouts,
    mut stop: watch::Receiver<()>,
) {
    let router = TowerToHyperService::new(router);
    let handler =
        Arc::new(Handler { router, admission, timeouts, throttle: Throttle::new(RESPONSE_INTERVAL) });
    let throttle = Throttle::new(ACCEPT_INTERVAL);
    let mut tasks = JoinSet::new();
    let mut open: Vec<Connection> = Vec::new();
    loop {
        throttle.wait().await;
        let accepted = tokio::select! {
            _ = stop.changed() => break,
            accepted = listener.accept() => accepted,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                // The client has disconnected or file descriptors ran out. The throttle prevents a busy loop.
                tracing::debug!(%error, "failed to accept an HTTP connection");
                continue;
            }
        };
        // Keepalives only free the connection of a vanished client sooner, so a failure does not matter.
        let _ = postrider_credentials::Keepalive::default().apply(&stream);
        while tasks.try_join_next().is_some() {}
        open.retain(|connection| !connection.task.is_finished());
        if open.len() >= CONNECTIONS_MAX
            && let Some(longest_idle) = (0..open.len()).min_by_key(|&at| *open[at].activity.lock())
        {
            open.swap_remove(longest_idle).task.abort();
        }
        let activity = Arc::new(Mutex::new(Activity::IdleSince(Instant::now())));
        let task =
            tasks.spawn(serve_client(stream, Arc::clone(&handler), Arc::clone(&activity), stop.clone()));
        open.push(Connection { task, activity });
    }
    drop(listener);
    while tasks.join_next().await.is_some() {}
}

/// Serves one client until it disconnects or exceeds a limit. After `stop`, only the current response is completed.
async fn serve_client(
    stream: TcpStream,
    handler: Arc<Handler>,
    activity: Arc<Mutex<Activity>>,
    mut stop: watch::Receiver<()>,
) {
    let mut stream = TimeoutStream::new(stream);
    let Timeouts { head, response } = handler.timeouts;
    stream.set_write_timeout(Some(response));
    let service = service_fn(move |request| Arc::clone(&handler).respond(request, Arc::clone(&activity)));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(head)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(Box::pin(stream)), service);
    let mut connection = pin!(connection);
    let served = tokio::select! {
        served = &mut connection => served,
        _ = stop.changed() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "an HTTP connection has ended");
    }
}

struct Handler {
    router: TowerToHyperService<Router>,
    admission: Admission,
    timeouts: Timeouts,
    throttle: Throttle,
}

impl Handler {
    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        activity: Arc<Mutex<Activity>>,
    ) -> Result<Response<Body>, Infallible> {
        let active = ActiveGuard::begin(activity);
        self.throttle.wait().await;
        let mut response = match self.admission.refuse(&request).await {
            Some(refusal) => refusal,
            None => self.router.call(request.map(Body::new)).await?,
        };
        // Wrapping the body below loses its length.
        if let Some(bytes) = response.body().size_hint().exact() {
            response.headers_mut().entry(CONTENT_LENGTH).or_insert(bytes.into());
        }
        // Move the guard into the body, so that a streaming response counts as active until it ends.
        Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _ = &active;
                frame
            }))
        }))
    }
}

struct Connection {
    task: AbortHandle,
    activity: Arc<Mutex<Activity>>,
}

/// The state of a connection. The lowest value is evicted first: idle before responding, then oldest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    IdleSince(Instant),
    RespondingSince(Instant),
}

/// Marks a connection as active until the response is complete or the connection closes.
struct ActiveGuard(Arc<Mutex<Activity>>);

impl ActiveGuard {
    fn begin(activity: Arc<Mutex<Activity>>) -> Self {
        *activity.lock() = Activity::RespondingSince(Instant::now());
        Self(activity)
    }
}

impl Drop for ActiveGuard {
    fn drop(&mut self) {
        *self.0.lock() = Activity::IdleSince(Instant::now());
    }
}

/// Enforces a minimum interval between callers, who proceed in order of arrival.
struct Throttle {
    interval: Duration,
    next: tokio::sync::Mutex<Instant>,
}

impl Throttle {
    fn new(interval: Duration) -> Self {
        Self { interval, next: tokio::sync::Mutex::new(Instant::now()) }
    }

    async fn wait(&self) {
        let mut next = self.next.lock().await;
        sleep_until(*next).await;
        *next = Instant::now() + self.interval;
    }
}
