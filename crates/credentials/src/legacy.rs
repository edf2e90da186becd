//! Supports certificates that libpq accepts and rustls does not: X.509 version 1, and a host name in the common
//! name. The PostgreSQL manual's recipe produces both with OpenSSL 3.0.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error};
use rustls_pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm};
use x509_parser::prelude::{GeneralName, ParsedExtension, X509Certificate, X509Version};

pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_, certificate)| certificate)
}

/// Parses the certificate if its version is 1.
pub(crate) fn version_1<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    parse(der).filter(|certificate| certificate.version() == X509Version::V1)
}

/// Parses the certificate if rustls cannot, for example because of its version or a critical extension.
pub(crate) fn unknown_to_rustls<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    ParsedCertificate::try_from(der).err().and_then(|_| parse(der))
}

/// The value of the subject key identifier extension.
pub(crate) fn key_identifier<'a>(certificate: &X509Certificate<'a>) -> Option<&'a [u8]> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(key) => Some(key.0),
        _ => None,
    })
}

/// Whether the certificate has no name constraints, which the functions here do not evaluate.
pub(crate) fn is_unconstrained(der: &CertificateDer<'_>) -> bool {
    parse(der).is_some_and(|certificate| matches!(certificate.name_constraints(), Ok(None)))
}

/// Verifies a TLS 1.2 handshake signature. rustls can do this from a bare public key only for TLS 1.3.
pub(crate) fn verify_tls12_signature(
    message: &[u8],
    leaf: &X509Certificate<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let mut schemes = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    if schemes.any(|(_, candidates)| is_signed_by(leaf, candidates, message, signed.signature())) {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

pub(crate) fn is_signed_by(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = &signer.public_key().subject_public_key.data;
    algorithms.iter().any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// Whether the common name matches. It counts only if no alternative name is a DNS name or an IP address.
pub(crate) fn common_name_matches(leaf: &X509Certificate<'_>, host: &ServerName<'_>) -> bool {
    let Ok(alternatives) = leaf.subject_alternative_name() else { return false };
    let mut alternatives = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    if alternatives.any(|name| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_))) {
        return false;
    }
    let Some(Ok(pattern)) =
        leaf.subject().iter_common_name().next().map(x509_parser::x509::AttributeTypeAndValue::as_str)
    else {
        return false;
    };
    match (pattern.strip_prefix("*."), host) {
        (Some(domain), ServerName::DnsName(name)) => {
            name.as_ref().split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
        }
        _ => pattern.eq_ignore_ascii_case(&host.to_str()),
    }
}
