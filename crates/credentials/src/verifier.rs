//! Verifies server certificates.
//!
//! As in libpq, a self-signed server certificate with `CA:TRUE` is trusted if it is itself one of the roots.
//! See also [`crate::legacy`].

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::legacy;

/// Adds advice to rustls' error of the same name.
#[derive(Debug, thiserror::Error)]
#[error(
    "UnknownIssuer: the certificate is not signed by a trusted authority; trust its issuer, or \
     configure the server to send its intermediate certificates"
)]
struct UnknownIssuer;

const VERSION_1: &str = "the server has an X.509 version 1 certificate, which can be verified only for PostgreSQL, \
    with its direct issuer in sslrootcert and without sslcrl; reissue it with a subjectAltName";

/// Verifies nothing, the chain, or the chain and the host name.
#[derive(Debug)]
pub(crate) struct Verifier {
    chain: Option<Arc<WebPkiServerVerifier>>,
    /// Whether the certificate must match the host name.
    verify_name: bool,
    /// Whether to accept version 1 certificates and common names.
    legacy: bool,
    trusted: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    /// Accepts every certificate.
    pub(crate) fn accept_any(provider: Arc<CryptoProvider>) -> Self {
        Self { chain: None, verify_name: false, legacy: false, trusted: Vec::new(), provider }
    }

    /// Verifies the chain, and the host name if `verify_name` is set. `trusted` may contain the server's own
    /// certificate.
    pub(crate) fn new(
        chain: Arc<WebPkiServerVerifier>,
        verify_name: bool,
        legacy: bool,
        trusted: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Self {
        Self { chain: Some(chain), verify_name, legacy, trusted, provider }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(chain) = &self.chain else { return Ok(ServerCertVerified::assertion()) };
        let algorithms = &self.provider.signature_verification_algorithms;
        let result = match legacy::version_1(end_entity) {
            Some(_) if !self.legacy => Err(Error::General(VERSION_1.to_owned())),
            Some(leaf) => match legacy::verify_issuer(&leaf, &self.trusted, now, algorithms) {
                // Version 1 has no alternative names, so the name is decided below.
                Ok(()) => Err(CertificateError::NotValidForName.into()),
                Err(CertificateError::UnknownIssuer) => Err(Error::General(VERSION_1.to_owned())),
                Err(error) => Err(error.into()),
            },
            None => {
                match chain.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
                    // The dates are checked before the CA flag.
                    Err(Error::InvalidCertificate(CertificateError::Other(why)))
                        if format!("{why:?}").contains("CaUsedAsEndEntity")
                            && self.trusted.iter().any(|root| root.as_ref() == end_entity.as_ref()) =>
                    {
                        let certificate = ParsedCertificate::try_from(end_entity)?;
                        rustls::client::verify_server_name(&certificate, server_name)
                    }
                    result => result.map(drop),
                }
            }
        };
        let common_name_matches = || {
            self.legacy
                && self.trusted.iter().chain(intermediates).all(legacy::is_unconstrained)
                && legacy::parse(end_entity)
                    .is_some_and(|leaf| legacy::common_name_matches(&leaf, server_name))
        };
        match result {
            // The chain is checked first, so a name error implies a valid chain.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if !self.verify_name || common_name_matches() => Ok(ServerCertVerified::assertion()),
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                Err(Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(UnknownIssuer)))))
            }
            result => result.map(|()| ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match legacy::version_1(cert) {
            Some(leaf) => legacy::verify_tls12_signature(message, &leaf, dss, algorithms),
            None => verify_tls12_signature(message, cert, dss, algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match legacy::version_1(cert) {
            Some(leaf) => {
                verify_tls13_signature_with_raw_key(message, &leaf.public_key().raw.into(), dss, algorithms)
            }
            None => verify_tls13_signature(message, cert, dss, algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
