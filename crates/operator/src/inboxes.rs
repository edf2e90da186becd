//! Reads and changes a consumer's inbox, for `inbox`, `parked`, `find` and `erase`.

pub(crate) mod consumer;
pub(crate) mod deferred;
pub(crate) mod described;
pub(crate) mod rows;

use postrider_config::{Config, Consumer, build};
use postrider_lookup::served;
use postrider_postgres::Admin;
use postrider_postgres::preflight::recorded_relays::RecordedRelays;

use crate::connection::{self, report_wait};

/// The usual cause is that `postgres.url` still points to the producer's database.
pub(crate) const NO_INBOX: &str = "find an inbox in this database: set postgres.url to the consumer's database, or create the inbox with \
     `postrider init --inbox`";

/// Connects to the database of the consumer with this name, if the configuration describes one. Otherwise to that of
/// `postgres.url`.
pub(crate) async fn connect(config: &Config, name: Option<&str>) -> anyhow::Result<Admin> {
    let server = match section(config, name).map(Consumer::inbox_server).transpose()?.flatten() {
        Some(server) => server.without_deadlines(report_wait),
        None => connection::server(config)?.allow_pooler(),
    };
    Ok(Admin::connect(&server).await?)
}

/// Like [`connect`], but fails if a described inbox does not serve the outbox at `postgres.url`.
pub(crate) async fn connect_to_change(config: &Config, name: Option<&str>) -> anyhow::Result<Admin> {
    let inbox = connect(config, name).await?;
    if let Some(consumer) = section(config, name)
        && consumer.inbox_server()?.is_some()
        && config.postgres.url.is_some()
    {
        let outbox = Admin::connect(&connection::server(config)?.allow_pooler()).await?;
        // The operators of a consumer may have set `postgres.url` to its database.
        if !RecordedRelays::read(&outbox, &build::target(config)?).await?.relays.is_empty() {
            Box::pin(served::check(config, consumer, &outbox, &inbox)).await?;
            Box::pin(served::check_original(config, consumer, &outbox)).await?;
        }
    }
    Ok(inbox)
}

fn section<'a>(config: &'a Config, name: Option<&str>) -> Option<&'a Consumer> {
    config.consumers.iter().find(|consumer| Some(&*consumer.name) == name)
}
