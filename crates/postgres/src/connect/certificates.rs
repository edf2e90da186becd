//! The certificates of a session, for whoever wants to know when they end.

use rustls_pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::connect::admin::Admin;
use crate::connect::socket::{Endpoint, encrypt};
use crate::error::Error;

/// Two chains, each with the holder's own certificate first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    /// What the server shows.
    pub server: Vec<CertificateDer<'static>>,
    /// What we show; empty if we have none.
    pub client: Vec<CertificateDer<'static>>,
}

impl Admin {
    /// Shakes hands once more, as a session does; none where sessions are not encrypted.
    pub async fn certificates(&self) -> Result<Certificates, Error> {
        let server = &self.0.server;
        let Endpoint::Tcp { address, name, encrypted: true } = &self.0.endpoint else {
            return Ok(Certificates::default());
        };
        let outage =
            |why: &dyn std::fmt::Display| Error::Outage(format!("look at the certificate of {name}: {why}"));
        let secrets = server.secrets().await.map_err(|e| outage(&e))?;
        let Some(config) = secrets.tls else { return Ok(Certificates::default()) };
        let shaking = async { encrypt(TcpStream::connect(address).await?, name, &config).await };
        let shaken =
            timeout(server.connect_timeout, shaking).await.map_err(|_| outage(&"no answer in time"))?;
        let stream = shaken.map_err(|e| outage(&e))?;
        let shown = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let ours = config.client_auth_cert_resolver.resolve(&[], &[]);
        Ok(Certificates { server: shown, client: ours.map(|ours| ours.cert.clone()).unwrap_or_default() })
    }
}
