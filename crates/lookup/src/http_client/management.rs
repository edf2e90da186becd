//! A client for RabbitMQ's management HTTP API. Only `consumers apply` changes anything through it.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use postrider_config::management_url::{ManagementUrl, TlsFiles};
use reqwest::header::{CONTENT_TYPE, DATE};
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;

use crate::http_client;

/// The limit for one request. It is below that of `doctor`'s checks, so that they can name the cause.
const TIMEOUT: Duration = Duration::from_secs(14);

/// A client for the API.
#[derive(Clone)]
pub struct Management {
    url: ManagementUrl,
}

/// The API answered 401.
#[derive(Debug, thiserror::Error)]
#[error("ask the management API as {0:?}: 401, not allowed")]
pub struct Unauthorized(String);

impl Management {
    /// Parses the value of `rabbitmq.management_url`.
    pub fn parse(text: &str) -> Result<Self, String> {
        Ok(Self { url: ManagementUrl::parse(text)? })
    }

    /// Uses these credentials unless the URL had its own.
    #[must_use]
    pub fn or_login(mut self, user: &str, password: &str) -> Self {
        self.url.login.get_or_insert_with(|| (user.to_owned(), password.to_owned()));
        self
    }

    /// The user name sent with each request.
    pub fn user(&self) -> &str {
        self.url.login.as_ref().map_or("", |(user, _)| user)
    }

    /// Fetches the resource at `/api/` followed by the path segments `parts`. Returns `None` for 404.
    pub async fn get<T: DeserializeOwned>(&self, parts: &[&str]) -> anyhow::Result<Option<T>> {
        Ok(self.get_dated(parts).await?.map(|(found, _)| found))
    }

    /// Like [`Self::get`], but also returns the broker's time from the `Date` header.
    pub async fn get_dated<T: DeserializeOwned>(
        &self,
        parts: &[&str],
    ) -> anyhow::Result<Option<(T, Option<SystemTime>)>> {
        let path = self.path(parts);
        let (status, date, body) = self.fetch(&path, None).await.with_context(|| format!("GET {path}"))?;
        match status {
            StatusCode::OK => serde_json::from_slice(&body)
                .with_context(|| format!("read the answer to GET {path}"))
                .map(|found| Some((found, date))),
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::UNAUTHORIZED => Err(Unauthorized(self.user().to_owned()).into()),
            status => bail!("GET {path}: {status}"),
        }
    }

    /// Creates or replaces the resource at the path segments `parts`.
    pub async fn put(&self, parts: &[&str], resource: &serde_json::Value) -> anyhow::Result<()> {
        let path = self.path(parts);
        let (status, _, body) =
            self.fetch(&path, Some(resource)).await.with_context(|| format!("PUT {path}"))?;
        if !status.is_success() {
            let answer = serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default();
            bail!("PUT {path}: {status} {}", answer["reason"].as_str().unwrap_or_default());
        }
        Ok(())
    }

    /// The user and the password that are sent with each request.
    pub fn login(&self) -> Option<(&str, &str)> {
        self.url.login.as_ref().map(|(user, password)| (&**user, &**password))
    }

    fn path(&self, parts: &[&str]) -> String {
        let mut path = format!("{}/api", self.url.prefix);
        for part in parts {
            path.push('/');
            path.extend(utf8_percent_encode(part, NON_ALPHANUMERIC));
        }
        path
    }

    /// Sends `PUT` if there is a resource, and otherwise `GET`.
    async fn fetch(
        &self,
        path: &str,
        resource: Option<&serde_json::Value>,
    ) -> anyhow::Result<(StatusCode, Option<SystemTime>, Bytes)> {
        let address = format!("{}:{}", self.url.host, self.url.port);
        let tls = self.url.tls.as_ref().map(TlsFiles::client_config).transpose()?;
        let method = if resource.is_some() { Method::PUT } else { Method::GET };
        let mut request =
            http_client::client(tls)?.request(method, format!("{}://{address}{path}", self.scheme()));
        if let Some(resource) = resource {
            request = request.header(CONTENT_TYPE, "application/json").body(resource.to_string());
        }
        if let Some((user, password)) = &self.url.login {
            request = request.basic_auth(user, Some(password));
        }
        let exchange = async {
            let response =
                http_client::send(request).await.with_context(|| format!("connect to {address}"))?;
            let date = response
                .headers()
                .get(DATE)
                .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
            anyhow::Ok((
                response.status(),
                date,
                http_client::bytes(response).await.context("read the response")?,
            ))
        };
        let Ok(result) = tokio::time::timeout(TIMEOUT, exchange).await else {
            bail!("the management API at {address} did not answer within {} s", TIMEOUT.as_secs());
        };
        result
    }

    fn scheme(&self) -> &'static str {
        if self.url.tls.is_some() { "https" } else { "http" }
    }
}

impl std::fmt::Display for Management {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}:{}{}", self.scheme(), self.url.host, self.url.port, self.url.prefix)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::ServerConfig;
    use rustls::pki_types::pem::PemObject;
    use testenv::process::{Account, WorkDir};
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[tokio::test]
    async fn a_silent_api_is_an_error() -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let management =
            Management::parse(&format!("http://{}", listener.local_addr()?)).map_err(anyhow::Error::msg)?;
        let error = management.get::<u8>(&["whoami"]).await.expect_err("no answer");
        assert!(format!("{error:#}").contains("did not answer"), "{error:#}");
        Ok(())
    }

    #[tokio::test]
    async fn https_verifies_the_chain_and_the_name() -> anyhow::Result<()> {
        let folder = WorkDir::create("https", Account::current())?;
        for (name, trusted) in [("127.0.0.1", true), ("127.0.0.1", false), ("other.test", true)] {
            let identity = testenv::authority::signed_by_itself(&[name])?;
            let config = ServerConfig::builder_with_provider(postrider_credentials::crypto_provider().into())
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_single_cert(
                    vec![PemObject::from_pem_slice(identity.chain.as_bytes())?],
                    PemObject::from_pem_slice(identity.key.as_bytes())?,
                )?;
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let root =
                if trusted { identity.chain } else { testenv::authority::signed_by_itself(&[name])?.chain };
            let url = format!(
                "https://u:p@{}?cacertfile={}",
                listener.local_addr()?,
                folder.write("root.pem", &root)?.display()
            );
            let serve = async {
                let stream = TlsAcceptor::from(Arc::new(config)).accept(listener.accept().await?.0).await?;
                let mut lines = BufReader::new(stream).lines();
                while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
                lines.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n7").await?;
                lines.get_mut().shutdown().await
            };
            let management = Management::parse(&url).map_err(anyhow::Error::msg)?;
            let (_, response) = tokio::join!(serve, management.get::<u8>(&["overview"]));
            assert_eq!(
                response.ok().flatten(),
                (trusted && name == "127.0.0.1").then_some(7),
                "{name} {trusted}"
            );
        }
        Ok(())
    }
}
