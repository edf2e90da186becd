//! Creates a private CA and a server certificate for `localhost` and 127.0.0.1.

pub mod authority;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use crate::process::work_dir::WorkDir;
use crate::tls::authority::Identity;

/// The PEM files of a server with TLS.
#[derive(Clone, Debug)]
pub struct Certificates {
    authority: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl Certificates {
    /// The authority's certificate, which a client has to trust.
    pub fn authority(&self) -> &Path {
        &self.authority
    }

    /// Overwrites the certificate and key files. The server must reload them afterwards.
    pub fn replace(&self, identity: &Identity) -> Result<()> {
        std::fs::write(&self.certificate, &identity.chain).context("replace the certificate")?;
        std::fs::write(&self.key, &identity.key).context("replace the key")
    }

    /// Makes the files in the server's folder.
    pub(crate) fn create(work_dir: &WorkDir) -> Result<Self> {
        let (authority, certificate, key) = pems().context("make certificates")?;
        let authority = work_dir.write("authority.pem", &authority)?;
        // Clients run as a different user and must be able to read the file.
        let readable = std::os::unix::fs::PermissionsExt::from_mode(0o644);
        std::fs::set_permissions(&authority, readable).context("make the CA certificate readable")?;
        Ok(Self {
            authority,
            certificate: work_dir.write("server.pem", &certificate)?,
            key: work_dir.write("server.key", &key)?,
        })
    }
}

/// The authority's certificate, the server's certificate, and the server's key.
fn pems() -> Result<(String, String, String), rcgen::Error> {
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.distinguished_name.push(DnType::CommonName, "Postrider test authority");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let authority_key = KeyPair::generate()?;
    let authority_pem = authority.self_signed(&authority_key)?.pem();
    let issuer = Issuer::new(authority, authority_key);

    let mut server = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])?;
    server.distinguished_name.push(DnType::CommonName, "localhost");
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    // RFC 5280 requires this extension, and Python refuses a certificate without it.
    server.use_authority_key_identifier_extension = true;
    let server_key = KeyPair::generate()?;
    let server_pem = server.signed_by(&server_key, &issuer)?.pem();
    Ok((authority_pem, server_pem, server_key.serialize_pem()))
}
