//! Issues certificates and keys for TLS tests.
//!
//! Most keys come from the `openssl` command, which supports every algorithm and encoding needed here and is
//! installed with the PostgreSQL packages.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

/// A key algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// ECDSA on P-256.
    P256,
    /// ECDSA on P-384.
    P384,
    /// Ed25519.
    Ed25519,
    /// RSA with 2048 bits.
    Rsa,
}

/// The PEM encoding of a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyForm {
    /// `BEGIN PRIVATE KEY`.
    Pkcs8,
    /// `BEGIN RSA PRIVATE KEY` (PKCS#1) or `BEGIN EC PRIVATE KEY` (SEC1).
    Traditional,
    /// `BEGIN ENCRYPTED PRIVATE KEY`.
    Encrypted,
    /// The traditional form with a passphrase.
    TraditionalEncrypted,
}

/// A certificate chain and its private key, in PEM.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The leaf certificate, followed by any intermediate certificates.
    pub chain: String,
    /// The private key, in PKCS#8.
    pub key: String,
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    /// Expires in the distant future.
    Long,
    /// Expires in one week.
    Short,
    /// Has already expired.
    Over,
}

/// The parameters of a certificate to issue.
#[derive(Clone, Copy, Debug)]
pub struct CertificateSpec<'a> {
    /// The subject's common name.
    pub common_name: &'a str,
    /// Subject alternative names. An empty list produces a client certificate.
    pub names: &'a [&'a str],
    /// The validity period.
    pub life: Validity,
    /// The key algorithm.
    pub key: KeyKind,
}

/// A certificate authority (CA).
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    /// Intermediate certificates to append to each issued certificate.
    intermediates: String,
}

impl Authority {
    /// Creates a self-signed root CA.
    pub fn root(name: &str) -> Result<Self> {
        let (params, key) = (authority(name)?, make_key(KeyKind::P256)?.0);
        let certificate = params.self_signed(&key).context("sign the root")?.pem();
        Ok(Self { issuer: Issuer::new(params, key), certificate, intermediates: String::new() })
    }

    /// Creates an intermediate CA signed by this CA.
    pub fn intermediate(&self, name: &str) -> Result<Self> {
        let (params, key) = (authority(name)?, make_key(KeyKind::P256)?.0);
        let certificate = params.signed_by(&key, &self.issuer).context("sign the authority")?.pem();
        let intermediates = format!("{certificate}{}", self.intermediates);
        Ok(Self { issuer: Issuer::new(params, key), certificate, intermediates })
    }

    /// The CA certificate, for use in a trust store.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Generates a key and issues a certificate for it.
    pub fn issue(&self, spec: &CertificateSpec<'_>) -> Result<Identity> {
        let (pair, key) = make_key(spec.key)?;
        let names: Vec<String> = spec.names.iter().map(|&name| name.to_owned()).collect();
        let mut params = CertificateParams::new(names).context("name the certificate")?;
        params.distinguished_name.push(DnType::CommonName, spec.common_name);
        let purpose = if spec.names.is_empty() {
            ExtendedKeyUsagePurpose::ClientAuth
        } else {
            ExtendedKeyUsagePurpose::ServerAuth
        };
        params.extended_key_usages = vec![purpose];
        match spec.life {
            Validity::Long => {}
            Validity::Short => {
                let now = UNIX_EPOCH.elapsed().context("read the clock")?;
                params.not_after = date_time_ymd(1970, 1, 1) + now + Duration::from_hours(7 * 24);
            }
            Validity::Over => params.not_after = date_time_ymd(2020, 1, 1),
        }
        let certificate = params.signed_by(&pair, &self.issuer).context("sign the certificate")?.pem();
        Ok(Identity { chain: format!("{certificate}{}", self.intermediates), key })
    }
}

/// Creates a self-signed server certificate with `CA:TRUE`, as `openssl req -x509` does.
pub fn signed_by_itself(names: &[&str]) -> Result<Identity> {
    // Plain `cargo test` calls this function, so the key must not come from `openssl`.
    let pair = KeyPair::generate().context("generate a key")?;
    let key = pair.serialize_pem();
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    let mut params = CertificateParams::new(names).context("name the certificate")?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Ok(Identity { chain: params.self_signed(&pair).context("sign the certificate")?.pem(), key })
}

/// Converts a PKCS#8 key to `form`. Encrypted forms use the passphrase `passphrase`.
pub fn write_key(key: &str, form: KeyForm) -> Result<String> {
    let arguments = match form {
        KeyForm::Pkcs8 => return Ok(key.to_owned()),
        KeyForm::Traditional => &["pkey", "-traditional"][..],
        KeyForm::Encrypted => &["pkey", "-aes256", "-passout", "pass:passphrase"],
        KeyForm::TraditionalEncrypted => &["pkey", "-traditional", "-aes256", "-passout", "pass:passphrase"],
    };
    openssl(arguments, key)
}

fn authority(name: &str) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(Vec::new()).context("describe the authority")?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn make_key(kind: KeyKind) -> Result<(KeyPair, String)> {
    let arguments = match kind {
        KeyKind::P256 => &["-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256"][..],
        KeyKind::P384 => &["-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-384"],
        KeyKind::Ed25519 => &["-algorithm", "ED25519"],
        KeyKind::Rsa => &["-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"],
    };
    let pem = openssl(&[&["genpkey"], arguments].concat(), "")?;
    let pair = KeyPair::from_pem(&pem).with_context(|| format!("read a key for {kind:?}"))?;
    Ok((pair, pem))
}

fn openssl(arguments: &[&str], input: &str) -> Result<String> {
    crate::lack::require_program("openssl")?;
    let mut openssl = Command::new("openssl")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("start openssl")?;
    openssl.stdin.take().context("reach openssl")?.write_all(input.as_bytes()).context("write to openssl")?;
    let done = openssl.wait_with_output().context("wait for openssl")?;
    ensure!(done.status.success(), "run openssl {arguments:?}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).context("read openssl's output")
}
