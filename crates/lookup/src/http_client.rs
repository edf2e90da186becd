//! The settings and limits of every HTTP request that the binary sends. Callers apply their own timeouts.

pub mod management;
pub mod queue_finder;

use std::io;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Limited};
use reqwest::redirect::Policy;
use reqwest::{Body, Client, RequestBuilder, Response};
use rustls::{ClientConfig, RootCertStore};

use bytes::Bytes;

/// The largest body that is read into memory.
const BODY_BYTES_MAX: usize = 16 << 20;

/// A client that connects only to the host of a request's URL, because requests carry credentials.
///
/// Without `tls` it trusts no certificate. It keeps no idle connection, which could be stale at the next request.
pub fn client(tls: Option<Arc<ClientConfig>>) -> io::Result<Client> {
    let no_roots = || {
        ClientConfig::builder_with_provider(Arc::new(postrider_credentials::crypto_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3")
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth()
    };
    let builder = Client::builder().no_proxy().redirect(Policy::none()).pool_max_idle_per_host(0);
    builder
        .tls_backend_preconfigured(tls.map_or_else(no_roots, Arc::unwrap_or_clone))
        .build()
        .map_err(root_cause)
}

/// Sends a request and waits for the response headers.
pub async fn send(request: RequestBuilder) -> io::Result<Response> {
    request.send().await.map_err(root_cause)
}

/// Reads the whole body.
pub async fn bytes(response: Response) -> io::Result<Bytes> {
    let body = Limited::new(Body::from(response), BODY_BYTES_MAX).collect().await;
    Ok(body.map_err(io::Error::other)?.to_bytes())
}

/// Reads the whole body, replacing invalid UTF-8.
pub async fn text(response: Response) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&bytes(response).await?).into_owned())
}

/// The outer errors only name the layers of the client, and the URL, which can contain a key.
fn root_cause(error: reqwest::Error) -> io::Error {
    io::Error::other(anyhow::Error::new(error.without_url()).root_cause().to_string())
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn a_redirect_is_not_followed_and_a_huge_body_is_not_read() -> anyhow::Result<()> {
        let routes = Router::new()
            .route("/moved", get(async || Redirect::temporary("/huge")))
            .route("/huge", get(async || vec![b'x'; BODY_BYTES_MAX + 1]));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (address, client) = (listener.local_addr()?, client(None)?);
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, routes).into_future());

        assert_eq!(send(client.get(format!("http://{address}/moved"))).await?.status(), 307);
        let huge = bytes(send(client.get(format!("http://{address}/huge"))).await?).await;
        assert_eq!(huge.err().map(|error| error.to_string()).as_deref(), Some("length limit exceeded"));

        server.shutdown().await;
        let refused = send(client.get(format!("http://{address}/?key=secret"))).await.expect_err("no server");
        assert!(refused.to_string().starts_with("Connection refused"), "{refused}");
        Ok(())
    }
}
