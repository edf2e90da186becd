//! Rejects requests before routing. Only GET and HEAD without a body are accepted, and they must carry the
//! token if `http.token_file` is set.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header::{ALLOW, AUTHORIZATION, CONNECTION, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderName, Method, Request, StatusCode};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use postrider_config::{ConfigError, Secret};
use postrider_lookup::running_relay::{load_token, read_token};
use tokio::sync::Mutex;

/// These paths need no token, because orchestrator probes send none and the responses reveal only the state.
const PUBLIC_PATHS: [&str; 2] = ["/livez", "/readyz"];
/// How long the token is cached. After the file changes, the old token works for at most this long.
const TOKEN_CACHE_TIME: Duration = Duration::from_secs(5);

/// Who can read the responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    /// The clients that have the token. The probes are open to all.
    TokenHolders,
    ThisHost,
    /// The responses must name no aggregate and no id.
    Anybody,
}

/// Decides which requests reach the router.
pub(super) struct Admission(Option<TokenFile>);

struct TokenFile {
    path: PathBuf,
    cached: Mutex<(Secret, Instant)>,
}

impl Admission {
    /// Reads the token file, if one is configured.
    pub(super) fn new(token_file: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(path) = token_file else { return Ok(Self(None)) };
        let token = load_token(path).map_err(|error| ConfigError(error.to_string()))?;
        Ok(Self(Some(TokenFile { path: path.to_owned(), cached: Mutex::new((token, Instant::now())) })))
    }

    /// Who is admitted at a listener with this address. A client's own address proves nothing, because the proxy of a service
    /// mesh connects from loopback.
    pub(super) fn audience(&self, listener: SocketAddr) -> Audience {
        match self.0 {
            Some(_) => Audience::TokenHolders,
            None if listener.ip().to_canonical().is_loopback() => Audience::ThisHost,
            None => Audience::Anybody,
        }
    }

    /// Returns the error response for `request`, or `None` if the request is accepted.
    pub(super) async fn refuse<B: hyper::body::Body>(&self, request: &Request<B>) -> Option<Response> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let allow = (ALLOW, "GET, HEAD");
            return Some(refusal(StatusCode::METHOD_NOT_ALLOWED, "the method must be GET or HEAD\n", allow));
        }
        if !request.body().is_end_stream() {
            let close = (CONNECTION, "close");
            return Some(refusal(StatusCode::PAYLOAD_TOO_LARGE, "requests must not have a body\n", close));
        }
        let file = self.0.as_ref().filter(|_| !PUBLIC_PATHS.contains(&request.uri().path()))?;
        if file.admits(request.headers()).await {
            return None;
        }
        // Browsers prompt for credentials only if Basic authentication is offered.
        let challenge = (WWW_AUTHENTICATE, "Basic realm=\"postrider\", Bearer");
        Some(refusal(StatusCode::UNAUTHORIZED, "the token from http.token_file is required\n", challenge))
    }
}

fn refusal(code: StatusCode, text: &'static str, header: (HeaderName, &'static str)) -> Response {
    (code, [header], Body::from(text)).into_response()
}

impl TokenFile {
    async fn admits(&self, headers: &HeaderMap) -> bool {
        let Some(presented) = presented(headers) else { return false };
        let (token, read_at) = &mut *self.cached.lock().await;
        if read_at.elapsed() > TOKEN_CACHE_TIME {
            *read_at = Instant::now();
            let path = self.path.clone();
            match tokio::task::spawn_blocking(move || read_token(&path)).await {
                Ok(Ok(current)) => *token = current,
                Ok(Err(error)) => {
                    tracing::warn!("http.token_file cannot be read, keeping the previous token: {error}");
                }
                Err(error) => {
                    tracing::warn!(%error, "http.token_file was not read, keeping the previous token");
                }
            }
        }
        constant_time_eq(presented.as_bytes(), token.expose().as_bytes())
    }
}

/// The client's token, sent either as `Bearer TOKEN` or as the password of Basic authentication.
fn presented(headers: &HeaderMap) -> Option<String> {
    let (scheme, text) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(text.trim().to_owned());
    }
    let login = BASE64_STANDARD.decode(text.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    String::from_utf8(login).ok()?.split_once(':').map(|(_, password)| password.to_owned())
}

/// Compares without exiting early, so that timing does not reveal how much of the token matched.
fn constant_time_eq(presented: &[u8], token: &[u8]) -> bool {
    let differences =
        presented.iter().zip(token).fold(0, |found, (a, b)| std::hint::black_box(found | (a ^ b)));
    presented.len() == token.len() && differences == 0
}
