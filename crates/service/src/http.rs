//! The HTTP server: `/livez`, `/readyz`, `/metrics`, `/status`, `/events` and the status page at `/`.
//!
//! Handlers only read the state that the main loop publishes, so they respond even when PostgreSQL or
//! RabbitMQ is down.

mod admission;
mod connections;
pub mod consumer_table;
mod events;
pub(crate) mod page;
pub mod status;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use postrider_config::{Config, ConfigError};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::admission::{Admission, Audience};
use self::connections::Timeouts;
use self::page::Page;
use self::status::Status;
use crate::health::{HealthState, NotReady};
use crate::metrics::Metrics;

/// How long shutdown waits for clients to accept the responses in progress.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// Owns the server's task. Dropping it closes all connections at once.
pub(crate) struct Server {
    task: JoinSet<()>,
    stop: watch::Sender<()>,
    health_state: Arc<HealthState>,
}

impl Server {
    fn new(health_state: Arc<HealthState>) -> Self {
        Self { task: JoinSet::new(), stop: watch::Sender::new(()), health_state }
    }

    fn serve(&mut self, listener: TcpListener, router: Router, admission: Admission, timeouts: Timeouts) {
        self.task.spawn(connections::serve(listener, router, admission, timeouts, self.stop.subscribe()));
    }

    /// Stops accepting requests and completes the responses in progress, including the buffered lines of
    /// `/events`. Call this after the main loop has ended.
    pub(crate) async fn finish(mut self) {
        self.health_state.events.close();
        self.stop.send_replace(());
        // A client that does not read must not prevent the exit.
        let _ = tokio::time::timeout(FINISH_TIMEOUT, self.task.join_next()).await;
    }
}

/// Checks that `http.token_file` can be read, if it is set.
pub fn check_token_file(config: &Config) -> Result<(), ConfigError> {
    Admission::new(config.http.token_file.as_deref()).map(drop)
}

/// Serves on `http.listen`, unless that is empty. A port in use is a configuration error.
pub(crate) async fn listen(
    config: &Config,
    health_state: Arc<HealthState>,
    metrics: Arc<Metrics>,
    page: Page,
) -> Result<Server, ConfigError> {
    let mut server = Server::new(Arc::clone(&health_state));
    let admission = Admission::new(config.http.token_file.as_deref())?;
    if let Some((listener, address)) = bind(&config.http.listen).await? {
        let (slot, page) = (config.postgres.slot.as_str().into(), Arc::new(page));
        let app = AppState { slot, health_state, metrics, page, audience: admission.audience(address) };
        server.serve(listener, router(app), admission, Timeouts::default());
    }
    Ok(server)
}

async fn bind(listen: &str) -> Result<Option<(TcpListener, SocketAddr)>, ConfigError> {
    if listen.is_empty() {
        return Ok(None);
    }
    let refused = |error| {
        ConfigError(format!(
            "listen on http.listen = {listen}: {error}; choose another port, 0 for any, or \"\" for off"
        ))
    };
    let listener = TcpListener::bind(listen).await.map_err(refused)?;
    let address = listener.local_addr().map_err(refused)?;
    tracing::info!("listening on http://{address}");
    Ok(Some((listener, address)))
}

/// The state shared by the handlers.
#[derive(Clone)]
struct AppState {
    slot: Arc<str>,
    health_state: Arc<HealthState>,
    metrics: Arc<Metrics>,
    page: Arc<Page>,
    audience: Audience,
}

impl AppState {
    fn is_anonymous(&self) -> bool {
        self.audience == Audience::Anybody
    }

    /// The health that the audience may see.
    fn visible_health(&self) -> Arc<HealthState> {
        if self.is_anonymous() {
            Arc::new(self.health_state.anonymous())
        } else {
            Arc::clone(&self.health_state)
        }
    }
}

fn router(app: AppState) -> Router {
    Router::new()
        .route("/", get(status_page))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/status", get(status))
        .route("/events", get(event_stream))
        .with_state(app)
}

async fn status_page(State(app): State<AppState>) -> Response {
    app.page.response(&app.visible_health(), app.is_anonymous())
}

/// 200 while the main loop is running, even if PostgreSQL or RabbitMQ is down.
async fn livez(State(app): State<AppState>) -> Response {
    if app.health_state.is_alive() {
        (StatusCode::OK, "ok\n").into_response()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "the main loop is not responding\n").into_response()
    }
}

/// `?standby=ok` counts a standby relay as ready, so that a rolling update can proceed.
#[derive(Deserialize)]
struct ReadyQuery {
    standby: Option<String>,
}

#[derive(Serialize)]
struct Readiness {
    ready: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    /// What pauses reading.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
}

/// 200 only while events are being delivered.
async fn readyz(State(app): State<AppState>, Query(query): Query<ReadyQuery>) -> Response {
    let reason = app.health_state.read().ready.err();
    let ready = match reason {
        None => true,
        Some(NotReady::Standby) => query.standby.as_deref() == Some("ok"),
        Some(_) => false,
    };
    let code = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    // This path needs no token, so it must not reveal names that the token protects.
    let detail = app
        .visible_health()
        .paused()
        .filter(|_| app.audience != Audience::TokenHolders)
        .map(|paused| paused.describe());
    json(code, &Readiness { ready, reason: reason.map(NotReady::as_str), detail })
}

async fn metrics(State(app): State<AppState>) -> Response {
    let mut page = app.metrics.render(&app.health_state.read(), app.health_state.source());
    if let Some(reading) = app.health_state.peers().consumers {
        page += &crate::metrics::consumers::render(&app.slot, &reading.list);
    }
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page).into_response()
}

async fn status(State(app): State<AppState>) -> Response {
    let status = Status::new(&app.slot, &app.visible_health());
    json(StatusCode::OK, &Status { anonymous: app.is_anonymous(), ..status })
}

/// Streams the outcome of each event until the client disconnects or the relay stops.
async fn event_stream(State(app): State<AppState>, RawQuery(query): RawQuery) -> Response {
    events::events(&app.health_state.events, &query.unwrap_or_default(), app.is_anonymous())
}

fn json(code: StatusCode, page: &impl Serialize) -> Response {
    let mut text = serde_json::to_string(page).expect("all map keys are strings");
    text.push('\n');
    (code, [(header::CONTENT_TYPE, "application/json")], text).into_response()
}
