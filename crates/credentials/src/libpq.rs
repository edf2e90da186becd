//! Reads PostgreSQL connection settings as libpq does, for both the relay and the consumer library.
//!
//! A parameter comes from the connection string, else from the service file, else from its environment variable.
//! A parameter that affects security is either honoured or rejected by name. Errors never quote a value that
//! could be a password.

mod dialects;
mod error;
mod files;
mod hosts;
mod parameters;
mod settings;
mod syntax;
mod tls;

pub use error::UrlError;
pub use hosts::Host;
pub use parameters::parameter_names;
pub use settings::{Settings, check};
pub use syntax::query_start;
pub use tls::{SslMode, TlsSettings, warn_unencrypted};
