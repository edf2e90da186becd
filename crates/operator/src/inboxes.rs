//! Reads and changes a consumer's inbox, for `inbox`, `parked`, `find` and `erase`.

pub(crate) mod consumer;
pub(crate) mod deferred;
pub(crate) mod described;
pub(crate) mod rows;

use postrider_config::{Config, ConfigError, Consumer};
use postrider_postgres::Server;

use crate::connection::{self, report_wait};

/// The usual cause is that `postgres.url` still points to the producer's database.
pub(crate) const NO_INBOX: &str = "find an inbox in this database: set postgres.url to the consumer's database, or create the inbox with \
     `postrider init --inbox`";

/// The database of the consumer with this name, if the configuration describes one. Otherwise that of `postgres.url`.
pub(crate) fn server_of(config: &Config, name: Option<&str>) -> Result<Server, ConfigError> {
    let described = config.consumers.iter().find(|consumer| Some(&*consumer.name) == name);
    match described.map(Consumer::inbox_server).transpose()?.flatten() {
        Some(server) => Ok(server.without_deadlines(report_wait)),
        None => Ok(connection::server(config)?.allow_pooler()),
    }
}
