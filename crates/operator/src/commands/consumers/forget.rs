//! `postrider consumers forget`: unbinds a consumer that is no longer described, and deletes its record.

use std::process::ExitCode;

use postrider_config::{Config, Consumer};
use postrider_lookup::served;
use postrider_postgres::consumers::{self, Description, Owed, Record, State};
use postrider_relay::ShellCommand;
use postrider_terminal::{notice, print};

use super::arguments::ForgetArgs;
use super::changes::Change;
use super::plan::{Binding, Routing, overlaps};
use super::{facts, permissions};
use crate::connection::connect_to_schema;
use crate::exit::failure;

pub(super) async fn forget(config: &Config, args: &ForgetArgs) -> anyhow::Result<ExitCode> {
    let (admin, slot, name) = (connect_to_schema(config).await?, &config.postgres.slot, &args.name);
    let records = consumers::recorded(&admin, slot).await?;
    let find = |name: &str| records.iter().find(|record| record.description.name == name);
    let Some(record) = find(name) else {
        return Ok(failure(&format!("the database records no consumer {name:?} for the relay {slot}")));
    };
    if config.consumers.iter().any(|consumer| consumer.name == *name) {
        return Ok(failure(&format!(
            "the configuration still describes the consumer {name:?}; remove its section first"
        )));
    }
    let queue = &record.description.queue;
    let _lock = if args.dry_run { None } else { Some(super::lock(&admin, &[queue]).await?) };
    if let Some(heir) = config.consumers.iter().find(|it| it.queue == *queue && find(&it.name).is_none()) {
        if !args.dry_run {
            consumers::rename(&admin, slot, name, &heir.name).await?;
        }
        let verb = if args.dry_run { "would inherit" } else { "has inherited" };
        print(&format!(
            "the consumer {:?} {verb} the queue {queue:?} and the record of {name:?}\n",
            heir.name
        ))?;
        return Ok(ExitCode::SUCCESS);
    }

    let routing = facts::routing(config);
    let bound: Vec<_> = record.patterns.iter().filter(|owed| owed.state != State::Ended).collect();
    if let Some(taker) = config.consumers.iter().find(|it| awaits_keys(&routing, it, find(&it.name), &bound))
    {
        return Ok(failure(&format!(
            "the consumer {:?} is not yet bound for keys that {name:?} receives; run postrider consumers apply first, and any \
             command that it prints",
            taker.name
        )));
    }
    let others =
        records.iter().filter(|other| other.description.name != *name).flat_map(|other| &other.patterns);
    let remaining: Vec<_> = others.filter(|owed| owed.state == State::Bound).collect();
    for warning in bound.iter().filter_map(|owed| routing.warn_if_last(name, owed, &remaining)) {
        notice(&warning);
    }
    if !args.dry_run && !bound.is_empty() {
        Box::pin(served::check_queue(config, queue, &admin)).await?;
    }
    let broker = Box::pin(permissions::settings(config)).await?;
    for binding in bound.into_iter().map(Binding::of) {
        if !args.dry_run {
            super::unbind(config, &broker, record, &binding).await?;
        }
        Change::unbind(name, &routing, &binding).print(args.dry_run)?;
    }
    if args.dry_run {
        print(&format!("would forget the consumer {name:?}\n"))?;
    } else {
        consumers::forget(&admin, slot, name).await?;
        print(&format!("forgot the consumer {name:?}\n"))?;
        print(&leftovers(&record.description, broker.endpoints[0].vhost()))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether the section has a pattern that is not bound yet, and that shares keys with one of `leaving`.
fn awaits_keys(routing: &Routing, consumer: &Consumer, record: Option<&Record>, leaving: &[&Owed]) -> bool {
    let exchange = consumer.exchange.as_deref().unwrap_or(&routing.exchange);
    let is_bound = |pattern: &&String| {
        let mut own = record.into_iter().flat_map(|record| &record.patterns);
        own.any(|owed| {
            owed.state == State::Bound && routing.exchange_of(owed) == exchange && owed.pattern == **pattern
        })
    };
    consumer.bind.iter().filter(|pattern| !is_bound(pattern)).any(|pattern| {
        leaving.iter().any(|owed| routing.exchange_of(owed) == exchange && overlaps(&owed.pattern, pattern))
    })
}

/// Explains how to delete what the consumer has left in the broker and in its inbox.
fn leftovers(Description { name, queue, partitions, has_inbox, .. }: &Description, vhost: &str) -> String {
    let queues = match partitions {
        Some(count) => (0..count.get()).map(|number| format!("{queue}.{number}")).collect(),
        None => vec![queue.clone()],
    };
    let mut lines =
        vec!["once it has stopped, delete its queues, unless another service still feeds them:".to_owned()];
    for queue in queues.into_iter().flat_map(|queue| [queue.clone(), format!("{queue}.parked")]) {
        lines.push(format!(
            "  {}",
            ShellCommand::new("rabbitmqctl delete_queue").option("-p", vhost).argument(&queue)
        ));
    }
    if partitions.is_some() {
        lines.push(format!(
            "then delete the exchange \"{queue}.partitions\" in RabbitMQ's management interface"
        ));
    }
    if *has_inbox {
        lines.push(
            "if its database stays and has deferred messages, discard them, with postgres.url set to that database:"
                .to_owned(),
        );
        let discard = ShellCommand::new("postrider inbox discard").option("--consumer", name);
        lines.push(format!("  {}", discard.flags("--all --yes")));
    }
    lines.join("\n") + "\n"
}
