//! The pages for machines, `/livez`, `/readyz`, `/metrics`, `/status` and `/events`, and the one for people, `/`.
//!
//! They read the board and never ask a peer, so they answer whatever state the peers are in. The
//! address is bound before the slot is touched: a second relay by mistake ends there.

mod admission;
mod connections;
pub(crate) mod events;
pub(crate) mod health;
pub(crate) mod metrics;
pub(crate) mod page;
pub(crate) mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::config::{Config, ConfigError, Http};
use crate::http::health::{Board, NotReady};
use crate::http::metrics::Metrics;
use crate::http::page::Page;
use crate::http::status::Status;

use admission::Admission;
use connections::Patience;

/// The pages; they answer until this is dropped.
#[derive(Debug)]
pub(crate) struct Pages(JoinSet<()>);

/// Binds `http.listen` and answers there; with an empty one there are no pages. A port in use is the
/// configuration's fault: exit code 2.
pub(crate) async fn listen(
    config: &Config,
    board: Arc<Board>,
    metrics: Arc<Metrics>,
    page: Page,
) -> Result<Pages, ConfigError> {
    let mut pages = Pages(JoinSet::new());
    let admission = Admission::new(config.http.token_file.as_deref())?;
    if let Some(listener) = bind(&config.http.listen, admission.has_token()).await? {
        let (slot, page) = (config.postgres.slot.as_str().into(), Arc::new(page));
        let source = Source { slot, board, metrics, page };
        pages.0.spawn(connections::serve(listener, router(source), admission, Patience::default()));
    }
    Ok(pages)
}

async fn bind(listen: &str, has_token: bool) -> Result<Option<TcpListener>, ConfigError> {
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
    if !address.ip().is_loopback() && !has_token {
        tracing::warn!(
            "whoever reaches {address} can read the relay's state and metrics: set http.token_file, or listen on \
             127.0.0.1 behind a proxy that asks for a login"
        );
    }
    Ok(Some(listener))
}

/// What the pages are made from.
#[derive(Clone)]
struct Source {
    slot: Arc<str>,
    board: Arc<Board>,
    metrics: Arc<Metrics>,
    page: Arc<Page>,
}

fn router(source: Source) -> Router {
    Router::new()
        .route("/", get(people))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/status", get(status))
        .route("/events", get(passing))
        .with_state(source)
}

/// For a browser.
async fn people(State(source): State<Source>) -> Response {
    source.page.answer(&source.board)
}

/// 200 while the session loop turns, whatever the peers do.
async fn livez(State(source): State<Source>) -> Response {
    if source.board.turns() {
        (StatusCode::OK, "ok\n").into_response()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "the main loop stands still\n").into_response()
    }
}

/// `?standby=ok` takes a standby for ready: for those who only ask whether to send traffic elsewhere.
#[derive(Deserialize)]
struct ReadyQuery {
    standby: Option<String>,
}

#[derive(Serialize)]
struct Ready {
    ready: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
}

/// 200 only while events flow.
async fn readyz(State(source): State<Source>, Query(query): Query<ReadyQuery>) -> Response {
    let reason = source.board.read().ready.err();
    let ready = match reason {
        None => true,
        Some(NotReady::Standby) => query.standby.as_deref() == Some("ok"),
        Some(_) => false,
    };
    let code = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json(code, &Ready { ready, reason: reason.map(NotReady::as_str) })
}

async fn metrics(State(source): State<Source>) -> Response {
    let page = source.metrics.render(&source.board.read());
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page).into_response()
}

async fn status(State(source): State<Source>) -> Response {
    json(StatusCode::OK, &Status::new(&source.slot, &source.board))
}

/// What becomes of each event, for as long as the reader stays.
async fn passing(State(source): State<Source>, RawQuery(query): RawQuery) -> Response {
    events::events(&source.board.events, &query.unwrap_or_default())
}

fn json(code: StatusCode, page: &impl Serialize) -> Response {
    let mut text = serde_json::to_string(page).expect("a page has no maps with odd keys");
    text.push('\n');
    (code, [(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// How long a page may take to come.
const FETCH_LIMIT: Duration = Duration::from_secs(2);

/// Asks a relay for one of its pages, with the token that `http` names: the status code and the body.
pub(crate) async fn fetch(http: &Http, address: &str, path: &str) -> std::io::Result<(u16, String)> {
    let authorization = authorization(http)?;
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        // Version 1.0: the body ends with the connection.
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{authorization}\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        let code = answer.split(' ').nth(1).and_then(|code| code.parse().ok());
        let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
        code.zip(body).ok_or_else(|| std::io::Error::other("it does not speak HTTP"))
    };
    let late = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
    tokio::time::timeout(FETCH_LIMIT, exchange).await.map_err(late)?
}

/// The header line that goes with a request to a relay with this configuration; empty without a token.
pub(crate) fn authorization(http: &Http) -> std::io::Result<String> {
    let Some(path) = &http.token_file else { return Ok(String::new()) };
    let token = admission::read_token(path).map_err(|error| {
        std::io::Error::new(error.kind(), format!("read http.token_file {}: {error}", path.display()))
    })?;
    Ok(format!("Authorization: Bearer {}\r\n", token.expose()))
}
