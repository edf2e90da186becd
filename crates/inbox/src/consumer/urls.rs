//! The usual way to tell the consumer where its servers are.

use std::fmt;

use super::broker::url::connect_any;
use super::database::connect::{Connect, Database, connect_database};
use super::errors::BoxError;

/// Connects using two URLs. `Debug` hides them because they contain passwords.
///
/// Implement [`Connect`] for other needs.
#[derive(Clone, PartialEq, Eq)]
pub struct Urls {
    /// `amqp://user:password@host:port/vhost`, or `amqps`. Several URLs, separated by commas, are tried in turn.
    /// `amqps` verifies the broker's certificate and host name.
    pub broker: String,
    /// A connection string, which is read as libpq reads it, including `PG*` variables and `~/.pgpass`.
    /// Unlike in libpq, `sslmode=require` also verifies the certificate and host name, against `sslrootcert`
    /// or else the system's authorities (`SSL_CERT_FILE`). So does `sslrootcert` without `sslmode`.
    pub database: String,
}

impl fmt::Debug for Urls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Urls(***)")
    }
}

impl Connect for Urls {
    async fn broker(&self) -> Result<lapin::Connection, BoxError> {
        connect_any(&self.broker).await
    }

    async fn database(&self) -> Result<Database, BoxError> {
        connect_database(&self.database).await
    }
}
