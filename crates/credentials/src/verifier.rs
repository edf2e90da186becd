//! Verifies server certificates.
//!
//! As in libpq, a self-signed server certificate with `CA:TRUE` is trusted if it is itself one of the roots.
//! See also [`crate::path`] and [`crate::legacy`].

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::server::ParsedCertificate;
use rustls::{
    CertRevocationListError, CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::path::{Certificate, Store, refusal, unsupported_extension};
use crate::{legacy, unsupported};

const VERSION_1: &str = "the server has an X.509 version 1 certificate, which can be verified only for PostgreSQL, \
    with a file in sslrootcert and without sslcrl or name constraints; reissue it with a subjectAltName";
const AUTHORITY_AS_SERVER: &str = "is marked as an authority, which is supported for a server only if the \
    certificate is self-signed; reissue it with CA:FALSE";
const NAME_CONSTRAINTS: &str = "is not allowed by the name constraints of an issuer; only constraints on DNS names \
    and IP addresses are supported";

/// Verifies nothing, the chain, or the chain and the host name.
#[derive(Debug)]
pub(crate) struct Verifier {
    store: Option<Store>,
    /// Whether the certificate must match the host name.
    verify_name: bool,
    /// Whether to accept version 1 certificates and common names.
    legacy: bool,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    /// Accepts every certificate.
    pub(crate) fn accept_any(provider: Arc<CryptoProvider>) -> Self {
        Self { store: None, verify_name: false, legacy: false, provider }
    }

    /// Verifies the chain, and the host name if `verify_name` is set.
    pub(crate) fn new(store: Store, verify_name: bool, legacy: bool, provider: Arc<CryptoProvider>) -> Self {
        Self { store: Some(store), verify_name, legacy, provider }
    }

    /// Checks the revocations of `path`, and lets webpki check its signatures and name constraints, and then the host name.
    fn verify_path(
        &self,
        store: &Store,
        path: &[Certificate<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let lists = store.check_revocation(path, now, &self.provider.signature_verification_algorithms)?;
        let [leaf, intermediates @ .., root] = path else {
            return rustls::client::verify_server_name(&ParsedCertificate::try_from(path[0].der)?, name);
        };
        let mut roots = RootCertStore::empty();
        roots.add(root.der.clone())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&self.provider))
                .with_crls(lists)
                .build()
                .map_err(|error| Error::General(error.to_string()))?;
        let intermediates: Vec<_> = intermediates.iter().map(|certificate| certificate.der.clone()).collect();
        verifier.verify_server_cert(leaf.der, &intermediates, name, &[], now).map(drop)
    }
}

/// Replaces the errors of webpki that rustls would print only as the name of a variant.
fn explain(error: Error, path: &[Certificate<'_>]) -> Error {
    let reason = match &error {
        Error::InvalidCertificate(CertificateError::UnknownRevocationStatus) => {
            "no list in sslcrl is for the distribution point that a certificate of the chain names".to_owned()
        }
        Error::InvalidCertRevocationList(CertRevocationListError::IssuerInvalidForCrl) => {
            "the key usage of an authority in the chain does not allow it to sign its list in sslcrl"
                .to_owned()
        }
        Error::InvalidCertificate(CertificateError::Other(other)) => match other.0.downcast_ref() {
            None => return error,
            Some(webpki::Error::UnsupportedCriticalExtension) => {
                let named = path.iter().find_map(|certificate| {
                    let name = unsupported::critical_extension(&certificate.parsed)?;
                    Some(certificate.refusal(&unsupported_extension(&name)))
                });
                return named.map_or(error, Error::from);
            }
            Some(webpki::Error::CaUsedAsEndEntity) => return path[0].refusal(AUTHORITY_AS_SERVER).into(),
            Some(webpki::Error::NameConstraintViolation) => return path[0].refusal(NAME_CONSTRAINTS).into(),
            Some(other) => format!("the chain is invalid or uses an unsupported feature ({other})"),
        },
        _ => return error,
    };
    refusal(reason).into()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(store) = &self.store else { return Ok(ServerCertVerified::assertion()) };
        let path =
            store.path(end_entity, intermediates, now, &self.provider.signature_verification_algorithms)?;
        let legacy = self.legacy && path.iter().all(|certificate| legacy::is_unconstrained(certificate.der));
        let result = match legacy::version_1(end_entity) {
            // Version 1 has no alternative names, so the name is decided below.
            Some(_) if legacy => Err(CertificateError::NotValidForName.into()),
            Some(_) => Err(Error::General(VERSION_1.to_owned())),
            None => self.verify_path(store, &path, server_name, now).map_err(|error| explain(error, &path)),
        };
        let common_name_matches = || legacy && legacy::common_name_matches(&path[0].parsed, server_name);
        match result {
            // The chain is checked first, so a name error implies a valid chain.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if !self.verify_name || common_name_matches() => Ok(ServerCertVerified::assertion()),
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
        match legacy::unknown_to_rustls(cert) {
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
        match legacy::unknown_to_rustls(cert) {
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
