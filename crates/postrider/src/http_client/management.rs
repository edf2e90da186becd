//! RabbitMQ's management API, as far as `doctor` needs it: GET over plain HTTP (RabbitMQ manual, "Management HTTP API").

use std::time::SystemTime;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::header::{AUTHORIZATION, DATE, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use url::Url;

/// The largest answer that is read.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// Where it is, and how to log in.
#[derive(Clone)]
pub(crate) struct Management {
    host: String,
    port: u16,
    /// What stands before `/api`.
    prefix: String,
    login: Option<(String, String)>,
}

/// The user may not ask for this (401).
#[derive(Debug, thiserror::Error)]
#[error("ask the management API as {0:?}: 401, not allowed")]
pub(crate) struct Unauthorized(String);

impl Management {
    /// Reads `http://user:password@host:port/prefix`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let url = Url::parse(text).map_err(|error| error.to_string())?;
        if url.scheme() != "http" {
            return Err(format!("its scheme is {:?}, expected http", url.scheme()));
        }
        if url.path().contains('@') {
            // Part of the password would be taken for a host, and told.
            return Err(
                "an @ stands behind the first /: in a password write / as %2F and @ as %40".to_owned()
            );
        }
        let host = url.host_str().ok_or("it has no host")?.to_owned();
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let login = url.password().map(|password| (decoded(url.username()), decoded(password)));
        let port = url.port_or_known_default().ok_or("it has no port")?;
        Ok(Self { host, port, prefix: url.path().trim_end_matches('/').to_owned(), login })
    }

    /// With this login, unless it has one of its own.
    pub(crate) fn or_login(mut self, user: &str, password: &str) -> Self {
        self.login.get_or_insert_with(|| (user.to_owned(), password.to_owned()));
        self
    }

    /// The user that asks.
    pub(crate) fn user(&self) -> &str {
        self.login.as_ref().map_or("", |(user, _)| user)
    }

    /// What stands at `/api/` and these parts; none if there is nothing (404).
    pub(crate) async fn get<T: DeserializeOwned>(&self, parts: &[&str]) -> anyhow::Result<Option<T>> {
        Ok(self.get_dated(parts).await?.map(|(found, _)| found))
    }

    /// The same, and what the broker's clock said.
    pub(crate) async fn get_dated<T: DeserializeOwned>(
        &self,
        parts: &[&str],
    ) -> anyhow::Result<Option<(T, Option<SystemTime>)>> {
        let mut path = format!("{}/api", self.prefix);
        for part in parts {
            path.push('/');
            path.extend(utf8_percent_encode(part, NON_ALPHANUMERIC));
        }
        let (status, date, body) = self.fetch(&path).await.with_context(|| format!("GET {path}"))?;
        match status {
            StatusCode::OK => serde_json::from_slice(&body)
                .with_context(|| format!("read the answer to GET {path}"))
                .map(|found| Some((found, date))),
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::UNAUTHORIZED => Err(Unauthorized(self.user().to_owned()).into()),
            status => bail!("GET {path}: {status}"),
        }
    }

    async fn fetch(&self, path: &str) -> anyhow::Result<(StatusCode, Option<SystemTime>, Bytes)> {
        let Self { host, port, login, .. } = self;
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let stream = TcpStream::connect((bare, *port)).await;
        let stream = stream.with_context(|| format!("connect to {host}:{port}"))?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let mut request = Request::get(path).header(HOST, format!("{host}:{port}"));
        if let Some((user, password)) = login {
            let words = BASE64_STANDARD.encode(format!("{user}:{password}"));
            request = request.header(AUTHORIZATION, format!("Basic {words}"));
        }
        let request = request.body(Empty::<Bytes>::new())?;
        let answered = async {
            let answer = sender.send_request(request).await?;
            let status = answer.status();
            let date = answer
                .headers()
                .get(DATE)
                .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
            let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
            let body = body.map_err(|error| anyhow::anyhow!("read the answer: {error}"))?;
            drop(sender);
            anyhow::Ok((status, date, body.to_bytes()))
        };
        // The connection is what reads and writes; its own error is the answer's as well.
        let (answered, _) = tokio::join!(answered, connection);
        answered
    }
}

impl std::fmt::Display for Management {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "http://{}:{}{}", self.host, self.port, self.prefix)
    }
}
