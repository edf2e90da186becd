//! In-memory TLS handshakes for each `sslmode`.

use std::path::PathBuf;
use std::sync::Arc;

use postrider_credentials::libpq::{Settings, TlsSettings};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// A temporary folder of PEM files, removed on drop.
struct Files(PathBuf);

impl Files {
    fn new(test: &str) -> Files {
        let folder = std::env::temp_dir().join(format!("postrider-tls-{}-{test}", std::process::id()));
        std::fs::create_dir(&folder).expect("a fresh folder");
        Files(folder)
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.0.join(name);
        std::fs::write(&path, text).expect("write a file");
        path.display().to_string()
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A self-signed CA certificate, which can also serve as a server certificate.
fn authority(name: &str) -> (CertificateParams, KeyPair, String) {
    let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a good name");
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key");
    let pem = params.self_signed(&key).expect("a certificate").pem();
    (params, key, pem)
}

fn signed(name: &str, issuer: &Issuer<'_, KeyPair>) -> (String, KeyPair) {
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(vec![name.to_owned()]).expect("a good name");
    (params.signed_by(&key, issuer).expect("a certificate").pem(), key)
}

fn der(pem: &str) -> CertificateDer<'static> {
    rustls_pki_types::pem::PemObject::from_pem_slice(pem.as_bytes()).expect("a certificate")
}

fn server(pem: &str, key: &KeyPair, clients: Option<&str>) -> TlsAcceptor {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .expect("versions");
    let builder = match clients {
        None => builder.with_no_client_auth(),
        Some(authority) => {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(der(authority)).expect("a root");
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            builder.with_client_cert_verifier(verifier.build().expect("a verifier"))
        }
    };
    let key = PrivateKeyDer::try_from(key.serialize_der()).expect("a key");
    TlsAcceptor::from(Arc::new(builder.with_single_cert(vec![der(pem)], key).expect("a server")))
}

/// Runs both sides of a handshake. The client reads one byte, because that is when it sees the server's
/// alert.
async fn handshake(settings: &TlsSettings, acceptor: &TlsAcceptor, name: &str) -> Result<(), String> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let config = settings.client_config().map_err(|e| e.to_string())?;
    let (near, far) = tokio::io::duplex(64 * 1024);
    let name = ServerName::try_from(name.to_owned()).expect("a good name");
    let client = async {
        let mut stream = TlsConnector::from(config).connect(name, near).await.map_err(|e| e.to_string())?;
        stream.read_u8().await.map_err(|e| e.to_string())
    };
    let server = async {
        let mut stream = acceptor.accept(far).await?;
        stream.write_u8(1).await?;
        stream.flush().await
    };
    let (client, server) = tokio::join!(client, server);
    client?;
    server.map_err(|e| e.to_string())
}

fn settings(mode: &str, root: Option<&str>) -> TlsSettings {
    Settings::parse(&format!("user=u sslmode={mode} sslrootcert='{}'", root.unwrap_or_default()))
        .expect("valid settings")
        .tls
}

#[tokio::test]
async fn each_mode_verifies_what_libpq_verifies() {
    let files = Files::new("modes");
    let (params, key, pem) = authority("authority");
    let root = files.write("root.crt", &pem);
    let other = files.write("other.crt", &authority("other").2);
    let (certificate, key) = signed("db.example", &Issuer::new(params, key));
    let server = server(&certificate, &key, None);
    let cases = [
        ("verify-full", Some(&root), "db.example", true),
        ("verify-full", Some(&root), "elsewhere.example", false),
        ("verify-full", Some(&other), "db.example", false),
        ("verify-ca", Some(&root), "elsewhere.example", true),
        ("verify-ca", Some(&other), "db.example", false),
        ("require", Some(&root), "elsewhere.example", true),
        ("require", Some(&other), "db.example", false),
        ("require", None, "elsewhere.example", true),
        ("prefer", None, "elsewhere.example", true),
    ];
    for (mode, root, name, trusted) in cases {
        let result = handshake(&settings(mode, root.map(String::as_str)), &server, name).await;
        assert_eq!(result.is_ok(), trusted, "{mode:?} {root:?} {name}: {result:?}");
    }
}

/// The PostgreSQL manual's recipe, `openssl req -x509`, creates a certificate with `CA:TRUE`.
#[tokio::test]
async fn a_self_signed_certificate_is_trusted_only_if_it_is_a_root() {
    let files = Files::new("itself");
    let (_, key, pem) = authority("db.example");
    let root = files.write("root.crt", &pem);
    let twin = files.write("twin.crt", &authority("db.example").2);
    let server = server(&pem, &key, None);
    for (mode, root, name, trusted) in [
        ("verify-full", &root, "db.example", true),
        ("verify-full", &root, "elsewhere.example", false),
        ("verify-ca", &root, "elsewhere.example", true),
        ("verify-ca", &twin, "db.example", false),
    ] {
        let result = handshake(&settings(mode, Some(root)), &server, name).await;
        assert_eq!(result.is_ok(), trusted, "{mode:?} {root} {name}: {result:?}");
    }
}

#[tokio::test]
async fn the_client_certificate_is_presented() {
    let files = Files::new("client");
    let (params, key, pem) = authority("authority");
    let root = files.write("root.crt", &pem);
    let issuer = Issuer::new(params, key);
    let (certificate, key) = signed("db.example", &issuer);
    let server = server(&certificate, &key, Some(&pem));
    let (client, client_key) = signed("postrider_relay", &issuer);
    let without = settings("verify-full", Some(&root));
    assert!(handshake(&without, &server, "db.example").await.is_err());
    let certificate = files.write("client.crt", &client);
    let with_key =
        |key: &str| settings(&format!("verify-full sslcert='{certificate}' sslkey='{key}'"), Some(&root));
    let with = with_key(&files.write("client.key", &client_key.serialize_pem()));
    assert_eq!(handshake(&with, &server, "db.example").await, Ok(()));
    let no_key = with_key(&root);
    assert!(no_key.client_config().is_err());
}
