//! Explains the certificates and logins that libpq accepts and our libraries do not.

use std::error::Error as StdError;
use std::io;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::{AlertDescription, CertificateError, Error};
use x509_parser::der_parser::Oid;
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::prelude::{ParsedExtension, X509Certificate};
use x509_parser::public_key::PublicKey;

/// What ring can verify.
pub(crate) const SUPPORTED_ALGORITHMS: &str = "the supported algorithms are RSA of 2048 to 8192 bits with SHA-256, \
    SHA-384 or SHA-512, ECDSA on P-256 or P-384 with SHA-256 or SHA-384, and Ed25519";

const NO_AGREEMENT: &str = "the server may require a client certificate, or have an unsupported key such as P-521; \
    the supported keys are RSA of 2048 to 8192 bits, ECDSA on P-256 or P-384, and Ed25519";
const BAD_SIGNATURE: &str = "if the server's key is RSA, check that it has 2048 to 8192 bits";
const SCRAM_ITERATIONS: &str = "passwords with more than 100000 iterations are not supported; run `set \
    scram_iterations = 100000`, and in the same session set the role's password again";

/// Returns advice for a failed TLS handshake or PostgreSQL login, if the cause may be an unsupported feature.
pub fn advice_for(error: &(dyn StdError + 'static)) -> Option<&'static str> {
    // The source of an `io::Error` skips the error that it wraps.
    let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    match wrapped.and_then(|wrapped| wrapped.downcast_ref()) {
        // A server that has no signature algorithm in common with the client sends one of these alerts.
        Some(Error::AlertReceived(
            AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
        )) => Some(NO_AGREEMENT),
        Some(Error::InvalidCertificate(CertificateError::BadSignature)) => Some(BAD_SIGNATURE),
        // postgres-protocol has no type for this error. Only the advice depends on its text.
        _ if error.to_string().starts_with("SCRAM iteration count") => Some(SCRAM_ITERATIONS),
        _ => advice_for(error.source()?),
    }
}

/// Describes how `issuer` has signed `certificate`, if none of `algorithms` can verify such a signature.
pub(crate) fn signature(
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Option<String> {
    // The parser does not keep the encoded algorithm identifiers, so they are searched for. The certificate's own one
    // follows the part that is signed.
    let contains =
        |der: &[u8], identifier: &[u8]| der.windows(identifier.len()).any(|part| part == identifier);
    let (key, trailer) =
        (issuer.public_key(), &certificate.as_raw()[certificate.tbs_certificate.as_ref().len()..]);
    let is_known = algorithms.all.iter().any(|algorithm| {
        contains(key.raw, &algorithm.public_key_alg_id()) && contains(trailer, &algorithm.signature_alg_id())
    });
    let curve = key.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
    let key = match key.parsed() {
        Ok(PublicKey::RSA(rsa)) if !is_known || !(2048..=8192).contains(&rsa.key_size()) => {
            format!("RSA, {} bits", rsa.key_size())
        }
        _ if is_known => return None,
        _ => name(curve.as_ref().unwrap_or(&key.algorithm.algorithm)),
    };
    Some(format!("{} (the issuer's key is {key})", name(&certificate.signature_algorithm.algorithm)))
}

/// Names a critical extension for which webpki refuses a certificate that is not a root.
pub(crate) fn critical_extension(certificate: &X509Certificate<'_>) -> Option<String> {
    let unsupported = certificate.extensions().iter().find(|extension| {
        extension.critical
            && !matches!(
                extension.parsed_extension(),
                ParsedExtension::KeyUsage(_)
                    | ParsedExtension::ExtendedKeyUsage(_)
                    | ParsedExtension::BasicConstraints(_)
                    | ParsedExtension::SubjectAlternativeName(_)
                    | ParsedExtension::NameConstraints(_)
                    | ParsedExtension::CRLDistributionPoints(_)
            )
    });
    unsupported.map(|extension| name(&extension.oid))
}

/// The usual name of an object identifier, or else its numbers.
pub(crate) fn name(oid: &Oid<'_>) -> String {
    oid2sn(oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned)
}
