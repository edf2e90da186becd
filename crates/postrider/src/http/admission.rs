//! Rejects requests before routing. Only GET and HEAD without a body are accepted, and they must carry the
//! token if `http.token_file` is set.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header::{ALLOW, AUTHORIZATION, CONNECTION, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use tokio::sync::Mutex;

use crate::config::{ConfigError, Secret};

/// These paths need no token, because orchestrator probes send none and the responses reveal only the state.
const PUBLIC_PATHS: [&str; 2] = ["/livez", "/readyz"];
/// How long the token is cached. After the file changes, the old token works for at most this long.
const TOKEN_CACHE_TIME: Duration = Duration::from_secs(5);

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
        let token = read_token(path)
            .map_err(|error| ConfigError(format!("read http.token_file {}: {error}", path.display())))?;
        Ok(Self(Some(TokenFile { path: path.to_owned(), cached: Mutex::new((token, Instant::now())) })))
    }

    /// Whether requests need a token.
    pub(super) fn has_token(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the error response for `request`, or `None` if the request is accepted.
    pub(super) async fn refuse<B: hyper::body::Body>(&self, request: &Request<B>) -> Option<Response<Body>> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let allowed = (ALLOW, HeaderValue::from_static("GET, HEAD"));
            return Some(refusal(
                StatusCode::METHOD_NOT_ALLOWED,
                "the method must be GET or HEAD\n",
                allowed,
            ));
        }
        if !request.body().is_end_stream() {
            let close = (CONNECTION, HeaderValue::from_static("close"));
            return Some(refusal(StatusCode::PAYLOAD_TOO_LARGE, "requests must not have a body\n", close));
        }
        let file = self.0.as_ref().filter(|_| !PUBLIC_PATHS.contains(&request.uri().path()))?;
        if file.admits(request.headers()).await {
            return None;
        }
        // Browsers prompt for credentials only if Basic authentication is offered.
        let challenge = (WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"postrider\", Bearer"));
        Some(refusal(StatusCode::UNAUTHORIZED, "the token from http.token_file is required\n", challenge))
    }
}

fn refusal(
    code: StatusCode,
    text: &'static str,
    (name, value): (axum::http::HeaderName, HeaderValue),
) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = code;
    response.headers_mut().insert(name, value);
    response
}

impl TokenFile {
    async fn admits(&self, headers: &HeaderMap) -> bool {
        let Some(presented) = presented(headers) else { return false };
        let mut cached = self.cached.lock().await;
        if cached.1.elapsed() > TOKEN_CACHE_TIME {
            cached.1 = Instant::now();
            let path = self.path.clone();
            match tokio::task::spawn_blocking(move || read_token(&path)).await {
                Ok(Ok(token)) => cached.0 = token,
                Ok(Err(error)) => {
                    tracing::warn!("http.token_file cannot be read, keeping the previous token: {error}");
                }
                Err(error) => {
                    tracing::warn!(%error, "http.token_file was not read, keeping the previous token");
                }
            }
        }
        constant_time_eq(presented.as_bytes(), cached.0.expose().as_bytes())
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

/// Reads and trims the token, which must be valid in a header (RFC 6750, section 2.1).
pub(super) fn read_token(path: &Path) -> std::io::Result<Secret> {
    let text = std::fs::read_to_string(path)?;
    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let message =
            "expected a token of visible ASCII characters without spaces; `openssl rand -hex 32` makes one";
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, message));
    }
    Ok(Secret::new(token))
}
