//! `postrider consumers`: sets up the consumers that the configuration describes.

mod apply;
pub(crate) mod arguments;
mod grants;
mod permissions;
mod start;

use std::process::ExitCode;

use postrider_config::{Config, ConfigError, Consumer};
use postrider_postgres::consumers;
use postrider_rabbitmq::{Settings, Topology};
use postrider_terminal::print;

use self::arguments::Consumers;
use crate::connection::connect_to_schema;
use crate::exit::failure;
use crate::queues::{self, bound_to};

/// Runs a subcommand of `postrider consumers`.
pub(crate) async fn consumers(config: &Config, command: &Consumers) -> anyhow::Result<ExitCode> {
    match command {
        Consumers::Apply(args) => Box::pin(apply::apply(config, args)).await,
        Consumers::Start(args) => Box::pin(start::start(config, args)).await,
        Consumers::Forget { name } => forget(config, name).await,
    }
}

async fn forget(config: &Config, name: &str) -> anyhow::Result<ExitCode> {
    let (admin, slot) = (connect_to_schema(config).await?, &config.postgres.slot);
    if !consumers::forget(&admin, slot, name).await? {
        return Ok(failure(&format!("the database records no consumer {name:?} for the relay {slot}")));
    }
    print(&format!("forgot the consumer {name:?}; its queue and its inbox are unchanged\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// The queues of a consumer, and the broker's settings with the exchange to which they are bound.
pub(super) fn topology(
    config: &Config,
    broker: &Settings,
    consumer: &Consumer,
) -> Result<(Settings, Topology), ConfigError> {
    let topology = Topology {
        queue: consumer.queue.clone(),
        patterns: consumer.bind.clone(),
        partitions: queues::partitions(config, consumer.partitions, consumer.hash_header.as_deref())?,
    };
    Ok((bound_to(broker.clone(), consumer.exchange.as_deref())?, topology))
}
