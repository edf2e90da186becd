//! Fetches a connection's certificates, so that `doctor` can check their expiry dates.

use rustls_pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::connect::admin::Admin;
use crate::connect::socket::{Endpoint, SocketError, encrypt};
use crate::error::Error;

/// The certificate chains of both sides, leaf first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    /// The chain that the server presents.
    pub server: Vec<CertificateDer<'static>>,
    /// The client's chain. Empty if none is configured.
    pub client: Vec<CertificateDer<'static>>,
}

impl Admin {
    /// Performs a new TLS handshake to read the chains. Both are empty if the connection is unencrypted.
    pub async fn certificates(&self) -> Result<Certificates, Error> {
        let server = &self.0.server;
        let Endpoint::Tcp { address, name, encrypted: true } = &self.0.endpoint else {
            return Ok(Certificates::default());
        };
        let outage = |why: &dyn std::fmt::Display| {
            Error::Outage(format!("read the certificate of {name}: {why}").into())
        };
        let secrets = server.secrets(&self.0.endpoint).await.map_err(|e| outage(&e))?;
        let Some(config) = secrets.tls else { return Ok(Certificates::default()) };
        let handshake = async {
            encrypt(TcpStream::connect(address).await.map_err(SocketError::Unreachable)?, name, &config).await
        };
        let result =
            timeout(server.connect_timeout, handshake).await.map_err(|_| outage(&"no answer in time"))?;
        let stream = result.map_err(|e| outage(&e))?;
        let presented = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let identity = config.client_auth_cert_resolver.resolve(&[], &[]);
        Ok(Certificates {
            server: presented,
            client: identity.map_or_default(|identity| identity.cert.clone()),
        })
    }
}
