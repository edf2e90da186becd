//! Fetches the TLS certificates of a connection, so that `doctor` can check when they expire.

use rustls_pki_types::CertificateDer;
use tokio::net::TcpStream;

use crate::endpoint::Endpoint;
use crate::outage::Outage;
use crate::protocol::transport::{connect_tcp, start_tls};

/// The certificate chains of both peers, leaf first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    /// The chain that the broker presents.
    pub server: Vec<CertificateDer<'static>>,
    /// The client's chain; empty without a client certificate.
    pub client: Vec<CertificateDer<'static>>,
}

/// Performs a TLS handshake and returns both chains. They are empty for a plain `amqp` endpoint.
///
/// # Errors
///
/// The TCP connection or the handshake failed.
pub async fn certificates(endpoint: &Endpoint) -> Result<Certificates, Outage> {
    if endpoint.tls.is_none() {
        return Ok(Certificates::default());
    }
    let (stream, config) = connect_tcp(endpoint, TcpStream::connect).await?;
    let Some(config) = config else { return Ok(Certificates::default()) };
    let ours = config.client_auth_cert_resolver.resolve(&[], &[]);
    let stream = start_tls(endpoint, config, stream).await?;
    let server = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok(Certificates { server, client: ours.map_or_default(|ours| ours.cert.clone()) })
}
