//! `postrider queue declare`: creates a consumer's queues and bindings.

pub(crate) mod arguments;

use std::num::NonZeroU16;
use std::process::ExitCode;

use postrider_config::{Config, build};
use postrider_rabbitmq::{Topology, TopologyObject};
use postrider_terminal::{print, print_json};
use serde_json::{Value, json};

use self::arguments::Queue;
use crate::queues::{bound_to, declare, partitions, state};

/// Runs `postrider queue declare`.
pub(crate) async fn queue(config: &Config, Queue::Declare(args): &Queue) -> anyhow::Result<ExitCode> {
    let mut settings = build::publisher(config)?;
    "postrider queue".clone_into(&mut settings.connection_name);
    let topology = Topology {
        queue: args.name.clone(),
        patterns: args.bind.clone(),
        owner: None,
        partitions: partitions(
            config,
            args.partitions.and_then(NonZeroU16::new),
            args.hash_header.as_deref(),
        )?,
    };
    let declarations =
        declare(&bound_to(settings, args.exchange.as_deref())?, &topology, args.dry_run).await?;
    let results =
        declarations.iter().map(|declaration| (&declaration.object, state(declaration, args.dry_run)));
    if args.output.json {
        return print_json(&results.map(|(object, state)| to_json(object, state)).collect::<Vec<_>>())
            .map(|()| ExitCode::SUCCESS);
    }
    for (object, state) in results {
        print(&format!("{object}: {state}\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn to_json(object: &TopologyObject, state: &str) -> Value {
    match object {
        TopologyObject::Exchange { name, .. } => json!({ "kind": "exchange", "name": name, "state": state }),
        TopologyObject::Queue { name, .. } => json!({ "kind": "queue", "name": name, "state": state }),
        TopologyObject::Binding { source, destination, key, .. } => {
            json!({ "kind": "binding", "source": source, "name": destination, "key": key, "state": state })
        }
    }
}
