//! A read-only client for RabbitMQ's management HTTP API, used by `doctor`.

use std::time::SystemTime;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use hyper::header::DATE;
use hyper::{HeaderMap, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::DeserializeOwned;
use url::Url;

/// The address of the API and the credentials for it.
#[derive(Clone)]
pub(crate) struct Management {
    host: String,
    port: u16,
    /// The part of the path before `/api`.
    prefix: String,
    login: Option<(String, String)>,
}

/// The API answered 401.
#[derive(Debug, thiserror::Error)]
#[error("ask the management API as {0:?}: 401, not allowed")]
pub(crate) struct Unauthorized(String);

impl Management {
    /// Parses `http://user:password@host:port/prefix`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let url = Url::parse(text).map_err(|error| error.to_string())?;
        if url.scheme() != "http" {
            return Err(format!("its scheme is {:?}, expected http", url.scheme()));
        }
        if url.path().contains('@') {
            // Otherwise part of the password would be parsed as the host and appear in error messages.
            return Err(
                "there is an @ after the first /: in a password write / as %2F and @ as %40".to_owned()
            );
        }
        let host = url.host_str().ok_or("it has no host")?.to_owned();
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let login = url.password().map(|password| (decoded(url.username()), decoded(password)));
        let port = url.port_or_known_default().ok_or("it has no port")?;
        Ok(Self { host, port, prefix: url.path().trim_end_matches('/').to_owned(), login })
    }

    /// Uses these credentials unless the URL had its own.
    pub(crate) fn or_login(mut self, user: &str, password: &str) -> Self {
        self.login.get_or_insert_with(|| (user.to_owned(), password.to_owned()));
        self
    }

    /// The user name sent with each request.
    pub(crate) fn user(&self) -> &str {
        self.login.as_ref().map_or("", |(user, _)| user)
    }

    /// Fetches the resource at `/api/` followed by the path segments `parts`. Returns `None` for 404.
    pub(crate) async fn get<T: DeserializeOwned>(&self, parts: &[&str]) -> anyhow::Result<Option<T>> {
        Ok(self.get_dated(parts).await?.map(|(found, _)| found))
    }

    /// Like [`Self::get`], but also returns the broker's time from the `Date` header.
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
        let address = format!("{}:{}", self.host, self.port);
        let headers = match &self.login {
            Some((user, password)) => {
                super::authorization("Basic", &BASE64_STANDARD.encode(format!("{user}:{password}")))?
            }
            None => HeaderMap::new(),
        };
        let response = super::get(&address, path, &headers).await;
        let response = response.with_context(|| format!("connect to {address}"))?;
        let date =
            response.headers.get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        Ok((response.status, date, response.bytes().await.context("read the response")?))
    }
}

impl std::fmt::Display for Management {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "http://{}:{}{}", self.host, self.port, self.prefix)
    }
}
