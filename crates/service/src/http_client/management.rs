//! A client for RabbitMQ's management HTTP API. Only `consumers apply` changes anything through it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use postrider_credentials::{Roots, Trust};
use reqwest::header::{CONTENT_TYPE, DATE};
use reqwest::{Method, StatusCode};
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use url::Url;

/// The address of the API and the credentials for it.
#[derive(Clone)]
pub struct Management {
    host: String,
    port: u16,
    /// The part of the path before `/api`.
    prefix: String,
    login: Option<(String, String)>,
    /// Set for HTTPS.
    tls: Option<TlsFiles>,
}

/// The certificate files in the query of an HTTPS URL. They have the same names as in an AMQP URL.
#[derive(Clone, Default)]
struct TlsFiles {
    roots: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl TlsFiles {
    fn parse(url: &Url) -> Result<Self, &'static str> {
        let mut files = Self::default();
        for (name, value) in url.query_pairs() {
            let file = match &*name {
                "cacertfile" => &mut files.roots,
                "certfile" => &mut files.certificate,
                "keyfile" => &mut files.key,
                _ => return Err("the supported parameters are cacertfile, certfile and keyfile"),
            };
            *file = Some(PathBuf::from(&*value));
        }
        if files.certificate.is_some() == files.key.is_some() {
            Ok(files)
        } else {
            Err("certfile and keyfile must be set together")
        }
    }

    fn client_config(&self) -> anyhow::Result<Arc<ClientConfig>> {
        let trust = Trust::ChainAndName(self.roots.as_deref().map_or(Roots::System, Roots::File));
        Ok(postrider_credentials::client_config(trust, self.certificate.as_deref().zip(self.key.as_deref()))?)
    }
}

/// The API answered 401.
#[derive(Debug, thiserror::Error)]
#[error("ask the management API as {0:?}: 401, not allowed")]
pub struct Unauthorized(String);

impl Management {
    /// Parses `http[s]://user:password@host:port/prefix`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let url = Url::parse(text).map_err(|error| error.to_string())?;
        let tls = match url.scheme() {
            "https" => Some(TlsFiles::parse(&url)?),
            "http" if url.query().is_some_and(|query| query.contains("file=")) => {
                return Err("certificate files need https".to_owned());
            }
            "http" => None,
            other => return Err(format!("its scheme is {other:?}, expected http or https")),
        };
        if url[url::Position::BeforePath..].contains('@') {
            // Otherwise part of the password would be parsed as the host and appear in error messages.
            return Err(
                "there is an @ after the first /: in a password write / as %2F and @ as %40".to_owned()
            );
        }
        let host = url.host_str().ok_or("it has no host")?.to_owned();
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let login = url.password().map(|password| (decoded(url.username()), decoded(password)));
        let port = url.port_or_known_default().ok_or("it has no port")?;
        Ok(Self { host, port, prefix: url.path().trim_end_matches('/').to_owned(), login, tls })
    }

    /// Uses these credentials unless the URL had its own.
    #[must_use]
    pub fn or_login(mut self, user: &str, password: &str) -> Self {
        self.login.get_or_insert_with(|| (user.to_owned(), password.to_owned()));
        self
    }

    /// The user name sent with each request.
    pub fn user(&self) -> &str {
        self.login.as_ref().map_or("", |(user, _)| user)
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
        self.login.as_ref().map(|(user, password)| (&**user, &**password))
    }

    fn path(&self, parts: &[&str]) -> String {
        let mut path = format!("{}/api", self.prefix);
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
        let address = format!("{}:{}", self.host, self.port);
        let tls = self.tls.as_ref().map(TlsFiles::client_config).transpose()?;
        let method = if resource.is_some() { Method::PUT } else { Method::GET };
        let mut request = super::client(tls)?.request(method, format!("{}://{address}{path}", self.scheme()));
        if let Some(resource) = resource {
            request = request.header(CONTENT_TYPE, "application/json").body(resource.to_string());
        }
        if let Some((user, password)) = &self.login {
            request = request.basic_auth(user, Some(password));
        }
        let response = super::send(request).await.with_context(|| format!("connect to {address}"))?;
        let date =
            response.headers().get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        Ok((response.status(), date, super::bytes(response).await.context("read the response")?))
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }
}

impl std::fmt::Display for Management {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}:{}{}", self.scheme(), self.host, self.port, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use rustls::ServerConfig;
    use rustls::pki_types::pem::PemObject;
    use testenv::process::{Account, WorkDir};
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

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
