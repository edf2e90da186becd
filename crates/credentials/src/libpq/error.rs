//! Errors in connection settings.

use crate::{Purpose, Unusable};

/// The connection settings are invalid, so retrying does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The text is neither a URL nor a list of `key=value` pairs.
    #[error("read the connection string: {0}")]
    Syntax(&'static str),
    /// There is no such parameter.
    #[error("read the connection string: unknown parameter {0:?}")]
    Unknown(String),
    /// The parameter's value is invalid or not supported.
    #[error("read the connection string: parameter {name:?}: {problem}")]
    Value {
        /// The parameter.
        name: &'static str,
        /// What is wrong, and what is expected.
        problem: String,
    },
    /// A certificate, key or password file cannot be used.
    #[error("read {name} {path:?}: {problem}")]
    Certificate {
        /// The parameter that names the file.
        name: &'static str,
        /// The file.
        path: String,
        /// What is wrong with it.
        problem: String,
    },
}

pub(super) fn invalid(name: &'static str, problem: impl Into<String>) -> UrlError {
    UrlError::Value { name, problem: problem.into() }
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
