//! Loads passwords, certificates and keys for connections to PostgreSQL and RabbitMQ.
//!
//! Files are read again for every login, so rotated credentials take effect at the next connection. Errors
//! and `Debug` output never contain a secret.

mod file;
mod identity;
mod keepalive;
mod legacy;
pub mod libpq;
mod password;
mod path;
mod revocation;
mod tls;
mod unsupported;
mod verifier;

use std::path::Path;

pub use file::read_text;
pub use keepalive::{Keepalive, limit_unsent_bytes};
pub use password::Password;
pub use tls::{Roots, Trust, client_config, crypto_provider};
pub use unsupported::advice_for;

/// What a file is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Trusted CA certificates.
    Roots,
    /// The client certificate.
    Certificate,
    /// Its private key.
    Key,
    /// A password.
    Password,
}

/// A credentials file that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {problem}")]
pub struct Unusable {
    /// What it is for.
    pub purpose: Purpose,
    /// The path as configured, or a description if the source is not a file.
    pub path: String,
    /// The problem and, if known, its fix.
    pub problem: String,
}

impl Unusable {
    fn new(purpose: Purpose, path: &Path, problem: &(impl ToString + ?Sized)) -> Self {
        Self { purpose, path: path.display().to_string(), problem: problem.to_string() }
    }
}
