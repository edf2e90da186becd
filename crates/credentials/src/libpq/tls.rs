//! Translates libpq's TLS parameters into a rustls configuration (PostgreSQL manual, "SSL Support").

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, SupportedProtocolVersion};

use super::error::{UrlError, invalid};
use super::parameters::Parameters;
use crate::revocation;
use crate::tls::{Options, Roots, Trust, build_config};

/// The parameter `sslmode`, from weakest to strictest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    /// Never encrypt.
    Disable,
    /// Encrypt only if the server insists.
    Allow,
    /// Encrypt if possible.
    Prefer,
    /// Always encrypt, and verify the chain if root certificates are available.
    Require,
    /// Always verify the chain.
    VerifyCa,
    /// Always verify the chain and the host name.
    VerifyFull,
}

impl SslMode {
    /// The connection attempts to make, in order: encrypted (true) or unencrypted.
    pub fn attempts(self) -> &'static [bool] {
        match self {
            SslMode::Disable => &[false],
            SslMode::Allow => &[false, true],
            SslMode::Prefer => &[true, false],
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => &[true],
        }
    }
}

/// The TLS parameters of a connection.
#[derive(Clone)]
pub struct TlsSettings {
    /// The effective `sslmode`.
    pub mode: SslMode,
    versions: Vec<&'static SupportedProtocolVersion>,
    parameters: Parameters,
    /// `~/.postgresql`, which holds the default files.
    folder: Option<PathBuf>,
}

impl TlsSettings {
    pub(super) fn new(parameters: &Parameters, home: Option<&Path>) -> Result<Self, UrlError> {
        let is = |name, value| parameters.get(name) == Some(value);
        let mut mode = match parameters.get("sslmode") {
            // libpq would choose `prefer`, which lets a server avoid the verification by declining TLS.
            None if parameters.get("sslrootcert").is_some() => SslMode::VerifyFull,
            Some("disable") => SslMode::Disable,
            Some("allow") => SslMode::Allow,
            None | Some("prefer") => SslMode::Prefer,
            Some("require") => SslMode::Require,
            Some("verify-ca") => SslMode::VerifyCa,
            Some(_) => SslMode::VerifyFull,
        };
        if is("sslrootcert", "system") && !matches!(mode, SslMode::VerifyFull | SslMode::Disable) {
            return Err(invalid("sslrootcert", "\"system\" needs sslmode=verify-full"));
        }
        if is("sslnegotiation", "direct") && mode < SslMode::Require {
            return Err(invalid("sslnegotiation", "direct needs sslmode=require or stricter"));
        }
        if is("channel_binding", "require") {
            if mode == SslMode::Disable {
                return Err(invalid("channel_binding", "require needs TLS, but sslmode is disable"));
            }
            mode = mode.max(SslMode::Require);
        }
        let versions =
            match (is("ssl_min_protocol_version", "TLSv1.3"), is("ssl_max_protocol_version", "TLSv1.2")) {
                (false, false) => vec![&TLS13, &TLS12],
                (true, false) => vec![&TLS13],
                (false, true) => vec![&TLS12],
                (true, true) => {
                    return Err(invalid("ssl_min_protocol_version", "it is above ssl_max_protocol_version"));
                }
            };
        Ok(Self {
            mode,
            versions,
            parameters: parameters.clone(),
            folder: home.map(|home| home.join(".postgresql")),
        })
    }

    /// Makes `require` verify the chain and host name, against the system's roots unless `sslrootcert` is set.
    pub fn verify_if_required(&mut self) -> Result<(), UrlError> {
        if self.mode == SslMode::Require {
            self.mode = SslMode::VerifyFull;
            self.parameters.set_default("sslrootcert", "system", None)?;
        }
        Ok(())
    }

    /// Builds the configuration, blocking while it reads the files. An ALPN protocol is set only for
    /// `sslnegotiation=direct`, in which the handshake starts without an `SSLRequest`.
    pub fn client_config(&self) -> Result<Arc<ClientConfig>, UrlError> {
        let is = |name, value| self.parameters.get(name) == Some(value);
        let root_file = self.file("sslrootcert", "root.crt");
        let roots = if is("sslrootcert", "system") {
            Some(Roots::System)
        } else {
            root_file.as_deref().map(Roots::File)
        };
        let trust = match roots {
            Some(roots) if self.mode == SslMode::VerifyFull => Trust::ChainAndName(roots),
            Some(roots) => Trust::Chain(roots),
            None if self.mode >= SslMode::VerifyCa => return Err(invalid("sslrootcert", NO_ROOTS)),
            None if self.parameters.get("sslcrl").is_some() => {
                return Err(invalid("sslcrl", "it needs sslrootcert"));
            }
            None => Trust::Anybody,
        };
        let certificate = self.file("sslcert", "postgresql.crt").filter(|_| !is("sslcertmode", "disable"));
        let key = self.file("sslkey", "postgresql.key");
        if certificate.is_some() && key.is_none() {
            return Err(invalid(
                "sslkey",
                "a client certificate needs a key, and ~/.postgresql/postgresql.key does not exist",
            ));
        }
        let revoked = self.file("sslcrl", "root.crl").map(|path| revocation::read(&path)).transpose();
        let revoked = revoked.map_err(|problem| invalid("sslcrl", problem))?.unwrap_or_default();
        if trust != Trust::Anybody {
            revoked
                .iter()
                .try_for_each(revocation::check_format)
                .map_err(|problem| invalid("sslcrl", problem))?;
        }
        let options = Options { versions: &self.versions, revoked, libpq: true };
        let mut config = build_config(trust, certificate.as_deref().zip(key.as_deref()), options)?;
        config.enable_sni = !is("sslsni", "0");
        if is("sslnegotiation", "direct") {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        Ok(Arc::new(config))
    }

    /// The file that a parameter names, or else the default file if it exists.
    fn file(&self, parameter: &str, default: &str) -> Option<PathBuf> {
        let default = || Some(self.folder.as_ref()?.join(default)).filter(|path| path.exists());
        self.parameters.get(parameter).map(PathBuf::from).or_else(default)
    }
}

const NO_ROOTS: &str = "~/.postgresql/root.crt does not exist; name a file of root certificates, or \"system\" \
    with sslmode=verify-full";

/// Logs, once per host, that `sslmode=prefer` fell back to an unencrypted connection.
pub fn warn_unencrypted(host: &str, cause: &str) {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if WARNED.lock().unwrap_or_else(PoisonError::into_inner).insert(host.to_owned()) {
        tracing::warn!(
            "the connection to PostgreSQL at {host} is not encrypted ({cause}); set sslmode=require to \
             forbid that, or sslmode=disable to accept it"
        );
    }
}
