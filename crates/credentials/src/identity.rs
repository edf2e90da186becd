//! Loads a client certificate and its private key from PEM files.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::ring::sign::any_supported_type;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{Error, InconsistentKeys};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::{Purpose, Unusable, legacy};

/// Markers of passphrase-protected keys: PKCS#8 (RFC 5958) and OpenSSL's legacy format (RFC 1421).
const ENCRYPTED: [&str; 2] = ["-----BEGIN ENCRYPTED PRIVATE KEY-----", "Proc-Type: 4,ENCRYPTED"];

/// Reads the certificate chain and key, and checks that they match.
pub(crate) fn read(certificate: &Path, key: &Path) -> Result<CertifiedKey, Unusable> {
    let identity = CertifiedKey::new(certificates(Purpose::Certificate, certificate)?, signing_key(key)?);
    let matches = match legacy::unknown_to_rustls(&identity.cert[0]).zip(identity.key.public_key()) {
        Some((leaf, key)) if leaf.public_key().raw == key.as_ref() => Ok(()),
        Some(_) => Err(InconsistentKeys::KeyMismatch.into()),
        None => identity.keys_match(),
    };
    match matches {
        // Some key types do not support the comparison.
        Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(identity),
        Err(Error::InconsistentKeys(_)) => {
            let problem = format!("it is not the key of the certificate in {}", certificate.display());
            Err(Unusable::new(Purpose::Key, key, &problem))
        }
        Err(error) => Err(Unusable::new(Purpose::Certificate, certificate, &error)),
    }
}

/// Reads all certificates in a file, which must contain at least one.
pub(crate) fn certificates(purpose: Purpose, path: &Path) -> Result<Vec<CertificateDer<'static>>, Unusable> {
    let text = crate::file::read(path).map_err(|error| Unusable::new(purpose, path, &error))?;
    match CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>() {
        Ok(list) if list.is_empty() => {
            Err(Unusable::new(purpose, path, "it holds no certificate in PEM (-----BEGIN CERTIFICATE-----)"))
        }
        Ok(list) => Ok(list),
        // The parser's message may quote a line, and the file might contain a private key.
        Err(_) => Err(Unusable::new(purpose, path, "it is not valid PEM")),
    }
}

fn signing_key(path: &Path) -> Result<Arc<dyn SigningKey>, Unusable> {
    let unusable = |problem: &str| Unusable::new(Purpose::Key, path, problem);
    let text = crate::file::read(path).map_err(|error| unusable(&error.to_string()))?;
    if ENCRYPTED.iter().any(|mark| text.windows(mark.len()).any(|part| part == mark.as_bytes())) {
        return Err(unusable(
            "the key is encrypted, and passphrases are not supported; decrypt it (openssl pkey -in KEY \
             -out PLAIN) into a file that only the relay's user can read",
        ));
    }
    let key = PrivateKeyDer::from_pem_slice(&text)
        .map_err(|_| unusable("it holds no private key in PEM (PKCS#8, PKCS#1 or SEC1)"))?;
    any_supported_type(&key).map_err(|_| {
        unusable(
            "this kind of key is not supported; RSA of 2048 bits or more, ECDSA on P-256 or P-384, and Ed25519 are",
        )
    })
}
