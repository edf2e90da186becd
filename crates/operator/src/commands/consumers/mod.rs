//! `postrider consumers`: sets up the consumers that the configuration describes.

mod apply;
pub(crate) mod arguments;
mod changes;
mod facts;
mod forget;
mod grants;
mod permissions;
mod plan;
mod start;
mod step;

use std::process::ExitCode;

use anyhow::Context as _;
use postrider_config::{Config, ConfigError, Consumer};
use postrider_postgres::Admin;
use postrider_postgres::consumers::{self, Record};
use postrider_rabbitmq::{Settings, Topology, unbind_topology};

use self::arguments::Consumers;
use self::plan::Binding;
use crate::queues::{self, bound_to};

/// Runs a subcommand of `postrider consumers`.
pub(crate) async fn consumers(config: &Config, command: &Consumers) -> anyhow::Result<ExitCode> {
    match command {
        Consumers::Apply(args) => Box::pin(apply::apply(config, args)).await,
        Consumers::Start(args) => Box::pin(start::start(config, args)).await,
        Consumers::Forget(args) => Box::pin(forget::forget(config, args)).await,
    }
}

/// Keeps other commands from changing the consumers of these queues, until the result is dropped.
async fn lock(admin: &Admin, queues: &[&str]) -> anyhow::Result<Admin> {
    let holder = consumers::lock(admin, queues).await?;
    holder.context("lock the consumers: another command is starting or changing one; wait until it has ended")
}

async fn unbind(
    config: &Config,
    broker: &Settings,
    record: &Record,
    binding: &Binding,
) -> anyhow::Result<()> {
    let topology = Topology {
        queue: record.description.queue.clone(),
        patterns: vec![binding.pattern.clone()],
        // The header does not matter for the name of the partitions' exchange.
        partitions: queues::partitions(config, record.description.partitions, Some(""))?,
        owner: Some(record.owner.clone()),
    };
    Ok(Box::pin(unbind_topology(&bound_to(broker.clone(), binding.exchange.as_deref())?, &topology)).await?)
}

fn set_up_failed(consumer: &Consumer) -> String {
    format!("set up the consumer {:?}", consumer.name)
}

/// The queues of a consumer, and the broker's settings with the exchange to which they are bound. `owner` is that
/// of its record.
pub(super) fn topology(
    config: &Config,
    broker: &Settings,
    consumer: &Consumer,
    owner: &str,
) -> Result<(Settings, Topology), ConfigError> {
    let topology = Topology {
        queue: consumer.queue.clone(),
        patterns: consumer.bind.clone(),
        partitions: queues::partitions(config, consumer.partitions, consumer.hash_header.as_deref())?,
        owner: Some(owner.to_owned()),
    };
    Ok((bound_to(broker.clone(), consumer.exchange.as_deref())?, topology))
}
