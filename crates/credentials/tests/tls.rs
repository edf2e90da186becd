//! In-memory TLS handshakes for each `sslmode`.

use std::sync::Arc;

use postrider_credentials::libpq::{Settings, TlsSettings};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CrlDistributionPoint,
    CrlIssuingDistributionPoint, CustomExtension, DnType, IsCa, Issuer, KeyIdMethod, KeyPair,
    RevokedCertParams, date_time_ymd,
};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// A temporary folder of PEM files, removed on drop.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Files {
        Files(tempfile::tempdir().expect("create a folder"))
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.0.path().join(name);
        std::fs::write(&path, text).expect("write a file");
        path.display().to_string()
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
    let provider = Arc::new(postrider_credentials::crypto_provider());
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
    Settings::parse_isolated(&format!("user=u sslmode={mode} sslrootcert='{}'", root.unwrap_or_default()))
        .expect("valid settings")
        .tls
}

#[tokio::test]
async fn each_mode_verifies_what_libpq_verifies() {
    let files = Files::new();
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
    let files = Files::new();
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
    let files = Files::new();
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

#[tokio::test]
async fn the_newest_valid_revocation_list_of_each_distribution_point_decides() {
    let files = Files::new();
    let (params, key, pem) = authority("authority");
    let (root, issuer) = (files.write("root.crt", &pem), Issuer::new(params, key));
    let (key, mut params) = (KeyPair::generate().expect("a key"), CertificateParams::default());
    params.serial_number = Some(7.into());
    let server = server(&params.signed_by(&key, &issuer).expect("a certificate").pem(), &key, None);
    let list = |year, number: u64, revokes: bool, point: Option<&str>| {
        let entry = RevokedCertParams {
            serial_number: 7.into(),
            revocation_time: date_time_ymd(year, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(year, 1, 1),
            next_update: date_time_ymd(2300, 1, 1),
            crl_number: number.into(),
            issuing_distribution_point: point.map(|uri| CrlIssuingDistributionPoint {
                distribution_point: CrlDistributionPoint { uris: vec![uri.to_owned()] },
                scope: None,
            }),
            revoked_certs: revokes.then_some(entry).into_iter().collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&issuer).expect("a list").pem().expect("PEM")
    };
    for (case, first, second, accepted) in [
        ("revoked later", list(2020, 1, false, None), list(2021, 2, true, None), false),
        ("revoked in the same second", list(2020, 1, false, None), list(2020, 2, true, None), false),
        ("a hold was lifted", list(2020, 1, true, None), list(2021, 2, false, None), true),
        ("the newer list is not valid yet", list(2020, 1, true, None), list(2200, 2, false, None), false),
        ("another distribution point", list(2020, 1, true, None), list(2021, 2, false, Some("urn:b")), false),
    ] {
        for lists in [format!("{first}{second}"), format!("{second}{first}")] {
            let settings =
                settings(&format!("verify-ca sslcrl='{}'", files.write("root.crl", &lists)), Some(&root));
            match handshake(&settings, &server, "db.example").await {
                Ok(()) => assert!(accepted, "{case}"),
                Err(error) => assert!(!accepted && error.contains("is revoked"), "{case}: {error}"),
            }
        }
    }
}

#[tokio::test]
async fn a_critical_policy_extension_matters_only_if_the_certificate_is_verified() {
    let files = Files::new();
    let (params, key, pem) = authority("authority");
    let (root, issuer) = (files.write("root.crt", &pem), Issuer::new(params, key));
    // The extension certificatePolicies with the policy 1.2.3.
    let mut policies =
        CustomExtension::from_oid_content(&[2, 5, 29, 32], vec![0x30, 6, 0x30, 4, 6, 2, 0x2A, 3]);
    policies.set_criticality(true);
    let (key, mut params) = (KeyPair::generate().expect("a key"), CertificateParams::default());
    params.custom_extensions.push(policies);
    let pem = params.signed_by(&key, &issuer).expect("a certificate").pem();
    let (certificate, key) = (files.write("own.crt", &pem), files.write("own.key", &key.serialize_pem()));
    let with_identity = settings(&format!("require sslcert='{certificate}' sslkey='{key}'"), None);
    let identity = with_identity.client_config().expect("it is usable as a client certificate");

    // rustls refuses to load such a certificate for a server, so the server borrows the client's.
    let identity = identity.client_auth_cert_resolver.resolve(&[], &[]).expect("an identity");
    let config = ServerConfig::builder_with_provider(Arc::new(postrider_credentials::crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(identity)));
    let server = TlsAcceptor::from(Arc::new(config));
    for mode in ["require", "require ssl_max_protocol_version=TLSv1.2"] {
        assert_eq!(handshake(&settings(mode, None), &server, "db.example").await, Ok(()), "{mode}");
    }
    let error =
        handshake(&settings("verify-ca", Some(&root)), &server, "db.example").await.expect_err("refused");
    assert!(error.contains("unsupported critical extension, certificatePolicies"), "{error}");
}
