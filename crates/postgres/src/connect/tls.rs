//! libpq's sslmode words as one rustls configuration (PostgreSQL manual, "SSL Support"), for both
//! the admin connection and the slot stream.
//!
//! As in libpq: `require` with a root certificate verifies the chain, as `verify-ca` does, and the
//! defaults are the files in `~/.postgresql`.

use std::path::PathBuf;
use std::sync::Arc;

use postrider_credentials::{Purpose, Roots, Trust, Unusable};
use rustls::ClientConfig;

use crate::connect::url::UrlError;

/// Whether a session is encrypted, and what is asked of the server's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SslMode {
    Disable,
    Allow,
    #[default]
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl SslMode {
    pub(crate) fn parse(word: &str) -> Result<SslMode, UrlError> {
        Ok(match word {
            "disable" => SslMode::Disable,
            "allow" => SslMode::Allow,
            "prefer" => SslMode::Prefer,
            "require" => SslMode::Require,
            "verify-ca" => SslMode::VerifyCa,
            "verify-full" => SslMode::VerifyFull,
            _ => {
                let problem = "expected disable, allow, prefer, require, verify-ca or verify-full".to_owned();
                return Err(UrlError::Value { name: "sslmode", problem });
            }
        })
    }

    /// The ways to try, in order: encrypted (true) or plain.
    pub(crate) fn attempts(self) -> &'static [bool] {
        match self {
            SslMode::Disable => &[false],
            SslMode::Allow => &[false, true],
            SslMode::Prefer => &[true, false],
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => &[true],
        }
    }
}

/// What the connection string says about TLS.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsSettings {
    pub(crate) mode: SslMode,
    pub(crate) root: Option<String>,
    pub(crate) certificate: Option<String>,
    pub(crate) key: Option<String>,
}

impl TlsSettings {
    /// Reads the files; blocking. A file that is named and cannot be used is an error.
    pub(crate) fn client_config(&self) -> Result<Arc<ClientConfig>, UrlError> {
        let roots = self.roots()?;
        let trust = match &roots {
            Some(roots) if self.mode == SslMode::VerifyFull => Trust::ChainAndName(roots.borrow()),
            Some(roots) => Trust::Chain(roots.borrow()),
            None => Trust::Anybody,
        };
        let identity = self.identity()?;
        let identity = identity.as_ref().map(|(certificate, key)| (&**certificate, &**key));
        postrider_credentials::client_config(trust, identity).map_err(UrlError::from)
    }

    /// None: nothing is verified.
    fn roots(&self) -> Result<Option<OwnedRoots>, UrlError> {
        let verifies = matches!(self.mode, SslMode::VerifyCa | SslMode::VerifyFull);
        match self.root.as_deref() {
            Some("system") if self.mode == SslMode::VerifyFull => Ok(Some(OwnedRoots::System)),
            Some("system") => Err(UrlError::Value {
                name: "sslrootcert",
                problem: "\"system\" needs sslmode=verify-full".to_owned(),
            }),
            Some(path) => Ok(Some(OwnedRoots::File(PathBuf::from(path)))),
            None => match home_file("root.crt") {
                Some(path) => Ok(Some(OwnedRoots::File(path))),
                None if verifies => Err(UrlError::Value {
                    name: "sslrootcert",
                    problem: "~/.postgresql/root.crt does not exist; name a file of root certificates, \
                              or \"system\" with sslmode=verify-full"
                        .to_owned(),
                }),
                None => Ok(None),
            },
        }
    }

    /// The files of our certificate and its key.
    fn identity(&self) -> Result<Option<(PathBuf, PathBuf)>, UrlError> {
        let certificate = self.certificate.clone().map(PathBuf::from).or_else(|| home_file("postgresql.crt"));
        let Some(certificate) = certificate else { return Ok(None) };
        let key = self.key.clone().map(PathBuf::from).or_else(|| home_file("postgresql.key"));
        let key = key.ok_or_else(|| UrlError::Value {
            name: "sslkey",
            problem: "a client certificate needs a key, and ~/.postgresql/postgresql.key does not exist"
                .to_owned(),
        })?;
        Ok(Some((certificate, key)))
    }
}

enum OwnedRoots {
    System,
    File(PathBuf),
}

impl OwnedRoots {
    fn borrow(&self) -> Roots<'_> {
        match self {
            OwnedRoots::System => Roots::System,
            OwnedRoots::File(path) => Roots::File(path),
        }
    }
}

impl From<Unusable> for UrlError {
    fn from(Unusable { purpose, path, problem }: Unusable) -> Self {
        let name = match purpose {
            Purpose::Roots => "sslrootcert",
            Purpose::Certificate => "sslcert",
            Purpose::Key => "sslkey",
            Purpose::Password => "password",
        };
        UrlError::Certificate { name, path, problem }
    }
}

fn home_file(name: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os("HOME")?).join(".postgresql").join(name);
    path.exists().then_some(path)
}

#[cfg(test)]
mod tests;
