//! SCRAM channel binding, which makes the login fail if a man in the middle terminates TLS (RFC 5802, section
//! 6).
//!
//! Both sides include a hash of the server's certificate in the password proof. tokio-postgres does this if
//! its stream supplies the hash.

use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use ring::digest::{Algorithm, SHA256, SHA384, SHA512, digest};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{self, TlsConnect, TlsStream};
use x509_parser::der_parser::oid;
use x509_parser::oid_registry::{
    OID_PKCS1_MD5WITHRSAENC, OID_PKCS1_SHA1WITHRSA, OID_PKCS1_SHA256WITHRSA, OID_PKCS1_SHA384WITHRSA,
    OID_PKCS1_SHA512WITHRSA, OID_SIG_ECDSA_WITH_SHA256, OID_SIG_ECDSA_WITH_SHA384, OID_SIG_ECDSA_WITH_SHA512,
};

/// The "tls-server-end-point" hash (RFC 5929, section 4). `None` if the signature algorithm names no hash
/// function, as with Ed25519.
pub(crate) fn of_certificate(certificate: &[u8]) -> Option<Vec<u8>> {
    Some(digest(hash_of(certificate)?, certificate).as_ref().to_owned())
}

/// The hash function of the certificate's signature, with SHA-256 replacing MD5 and SHA-1.
fn hash_of(certificate: &[u8]) -> Option<&'static Algorithm> {
    let ecdsa_with_sha1 = oid!(1.2.840.10045.4.1);
    let hashes = [
        (OID_PKCS1_MD5WITHRSAENC, &SHA256),
        (OID_PKCS1_SHA1WITHRSA, &SHA256),
        (OID_PKCS1_SHA256WITHRSA, &SHA256),
        (OID_PKCS1_SHA384WITHRSA, &SHA384),
        (OID_PKCS1_SHA512WITHRSA, &SHA512),
        (ecdsa_with_sha1, &SHA256),
        (OID_SIG_ECDSA_WITH_SHA256, &SHA256),
        (OID_SIG_ECDSA_WITH_SHA384, &SHA384),
        (OID_SIG_ECDSA_WITH_SHA512, &SHA512),
    ];
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let signature = &parsed.signature_algorithm.algorithm;
    hashes.into_iter().find(|(algorithm, _)| algorithm == signature).map(|(_, hash)| hash)
}

/// A no-op TLS connector that hands tokio-postgres an established socket and its certificate hash.
pub(crate) struct Preconnected(pub(crate) Option<Vec<u8>>);

impl<S: AsyncRead + AsyncWrite + Unpin> TlsConnect<S> for Preconnected {
    type Stream = PreconnectedStream<S>;
    type Error = io::Error;
    type Future = Ready<io::Result<PreconnectedStream<S>>>;

    fn connect(self, socket: S) -> Self::Future {
        ready(Ok(PreconnectedStream { socket, hash: self.0 }))
    }
}

/// The stream that [`Preconnected`] returns.
pub(crate) struct PreconnectedStream<S> {
    socket: S,
    hash: Option<Vec<u8>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for PreconnectedStream<S> {
    fn channel_binding(&self) -> tls::ChannelBinding {
        self.hash.clone().map_or_else(tls::ChannelBinding::none, tls::ChannelBinding::tls_server_end_point)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PreconnectedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PreconnectedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    use super::*;

    #[test]
    fn the_hash_function_follows_the_signature_algorithm() {
        for (algorithm, length) in
            [(&PKCS_ECDSA_P256_SHA256, Some(32)), (&PKCS_ECDSA_P384_SHA384, Some(48)), (&PKCS_ED25519, None)]
        {
            let key = KeyPair::generate_for(algorithm).expect("a key");
            let certificate = CertificateParams::default().self_signed(&key).expect("a certificate");
            let hash = of_certificate(certificate.der());
            assert_eq!(hash.map(|hash| hash.len()), length, "{algorithm:?}");
        }
        for broken in
            [&[][..], &[0x30], &[0x30, 0x84, 0xFF, 0xFF, 0xFF, 0xFF], &[0x30, 0x82, 1], &[0x30, 2, 0x30, 0]]
        {
            assert_eq!(of_certificate(broken), None);
        }
    }
}
