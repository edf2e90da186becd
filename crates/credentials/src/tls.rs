//! Builds a rustls client configuration.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use rustls_pki_types::CertificateRevocationListDer;

use crate::identity;
use crate::path::Store;
use crate::verifier::Verifier;
use crate::{Purpose, Unusable};

/// How the server's certificate is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust<'a> {
    /// Not at all: the connection is encrypted, but the server is not authenticated.
    Anybody,
    /// It must chain to one of these roots.
    Chain(Roots<'a>),
    /// It must also match the host name.
    ChainAndName(Roots<'a>),
}

/// The trusted root certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Roots<'a> {
    /// The operating system's trust store.
    System,
    /// The certificates in this PEM file, which may also hold the server's own certificate.
    File(&'a Path),
}

/// The cryptography of all TLS connections.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it builds quickly and for every target"
)]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Builds the configuration, blocking while it reads the files. `identity` names the client certificate chain
/// and its key.
pub fn client_config(
    trust: Trust<'_>,
    identity: Option<(&Path, &Path)>,
) -> Result<Arc<ClientConfig>, Unusable> {
    let options = Options { versions: rustls::DEFAULT_VERSIONS, revoked: Vec::new(), libpq: false };
    build_config(trust, identity, options).map(Arc::new)
}

/// Settings that only PostgreSQL connections change.
pub(crate) struct Options<'a> {
    pub(crate) versions: &'a [&'static SupportedProtocolVersion],
    pub(crate) revoked: Vec<CertificateRevocationListDer<'static>>,
    /// Whether to follow libpq, which requires a self-signed root and accepts [`crate::legacy`] certificates.
    pub(crate) libpq: bool,
}

pub(crate) fn build_config(
    trust: Trust<'_>,
    identity: Option<(&Path, &Path)>,
    options: Options<'_>,
) -> Result<ClientConfig, Unusable> {
    let provider = Arc::new(crypto_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(options.versions)
        .expect("ring supports TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier(trust, options, provider)?);
    Ok(match identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let identity = identity::read(certificate, key)?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
    })
}

fn verifier(
    trust: Trust<'_>,
    options: Options<'_>,
    provider: Arc<rustls::crypto::CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, Unusable> {
    let (roots, verify_name) = match trust {
        Trust::Anybody => return Ok(Arc::new(Verifier::accept_any(provider))),
        Trust::Chain(roots) => (roots, false),
        Trust::ChainAndName(roots) => (roots, true),
    };
    let mut store = RootCertStore::empty();
    let (trusted, path) = match roots {
        Roots::System => {
            // Skip unreadable entries, which system stores often contain.
            (rustls_native_certs::load_native_certs().certs, Path::new("the system's authorities"))
        }
        Roots::File(path) => (identity::certificates(Purpose::Roots, path)?, path),
    };
    store.add_parsable_certificates(trusted.iter().cloned());
    // The legacy checks do not consult revocation lists.
    let legacy = options.libpq && options.revoked.is_empty() && roots != Roots::System;
    // Reports unusable files now and not during a handshake.
    WebPkiServerVerifier::builder_with_provider(Arc::new(store), Arc::clone(&provider))
        .build()
        .map_err(|error| Unusable::new(Purpose::Roots, path, &format!("cannot verify with it: {error}")))?;
    let store = Store { trusted, revoked: options.revoked, needs_root: options.libpq };
    Ok(Arc::new(Verifier::new(store, verify_name, legacy, provider)))
}
