//! The OTLP exporter's HTTP client. It reads renewed certificates, and remembers why a request failed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use hyper::{Request, Response};
use opentelemetry_http::{HttpClient, HttpError};
use parking_lot::Mutex;
use postrider_credentials::{Roots, Trust};
use postrider_lookup::http_client;
use reqwest::RequestBuilder;
use rustls::ClientConfig;

use super::settings::Settings;

#[derive(Debug)]
pub(super) struct Client {
    timeout: Duration,
    is_https: bool,
    roots: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    /// Cleared by a failed request, so that renewed certificates are read.
    tls: Mutex<Option<Arc<ClientConfig>>>,
    last_error: Mutex<Option<String>>,
}

impl Client {
    pub(super) fn new(settings: &Settings) -> anyhow::Result<Self> {
        let client = Self {
            timeout: settings.timeout,
            is_https: settings.endpoint.scheme() == "https",
            roots: settings.roots.clone(),
            identity: settings.identity.clone(),
            tls: Mutex::default(),
            last_error: Mutex::default(),
        };
        client.tls()?;
        Ok(client)
    }

    /// Why the last request failed. The exporter's own error does not say.
    pub(super) fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    fn tls(&self) -> anyhow::Result<Option<Arc<ClientConfig>>> {
        let mut tls = self.tls.lock();
        if self.is_https && tls.is_none() {
            let trust = Trust::ChainAndName(self.roots.as_deref().map_or(Roots::System, Roots::File));
            let identity = self.identity.as_ref().map(|(certificate, key)| (&**certificate, &**key));
            *tls = Some(postrider_credentials::client_config(trust, identity)?);
        }
        Ok(tls.clone())
    }

    async fn post(&self, request: Request<Bytes>) -> anyhow::Result<Response<Bytes>> {
        let request = RequestBuilder::from_parts(http_client::client(self.tls()?)?, request.try_into()?);
        let response = http_client::send(request).await?;
        let mut head = Response::new(());
        (*head.status_mut(), *head.headers_mut()) = (response.status(), response.headers().clone());
        let body = http_client::bytes(response).await?;
        Ok(head.map(|()| body))
    }
}

#[async_trait::async_trait]
impl HttpClient for Client {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = tokio::time::timeout(self.timeout, self.post(request)).await;
        let result = result.ok().context("the collector did not answer in time").and_then(|result| result);
        *self.last_error.lock() = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the collector answered {}", response.status())),
            Err(error) => {
                *self.tls.lock() = None;
                Some(format!("{error:#}"))
            }
        };
        Ok(result?)
    }
}
