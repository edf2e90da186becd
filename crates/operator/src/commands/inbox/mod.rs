//! `postrider inbox`: inspects and maintains the inbox and the deferred messages in a consumer's database.

pub(crate) mod arguments;
mod deferred;
mod list;
mod remember;
mod rows;
mod show;
mod target;

use std::cmp::Reverse;
use std::process::ExitCode;

use anyhow::{bail, ensure};
use postrider_config::{Config, InboxLocation};
use postrider_postgres::{Admin, Prunable, preflight};
use postrider_terminal::notice;
use postrider_terminal::table::quoted_list;

use self::arguments::Inbox;
use self::deferred::{Extent, Naming};
use self::list::List;
use self::target::{Target, resolve, source_to_change};
use crate::inboxes::{self, NO_INBOX};

/// Runs a subcommand of `postrider inbox`.
pub(crate) async fn inbox(config: &Config, command: &Inbox) -> anyhow::Result<ExitCode> {
    let admin = &Box::pin(connect(config, command)).await?;
    let has_inbox = preflight::has_inbox(admin).await?;
    let mut elsewhere = Vec::new();
    if named_consumer(command).is_none() {
        elsewhere.extend(
            config.consumers.iter().filter(|consumer| matches!(consumer.inbox, InboxLocation::Other(_))),
        );
    }
    let is_list = matches!(command, Inbox::List { .. });
    if !has_inbox && (elsewhere.is_empty() || !is_list) {
        ensure!(
            elsewhere.is_empty(),
            "choose an inbox: give --consumer with the name of a described consumer"
        );
        bail!(NO_INBOX);
    }
    match command {
        Inbox::List { consumer, all_states, limit, output, filter } => {
            let mut list = List::new(filter, *all_states, *limit);
            if has_inbox {
                list.add(admin, consumer.as_deref()).await?;
            }
            for consumer in elsewhere {
                Box::pin(list.add_described(config, consumer, admin)).await;
            }
            list.print(output.json)
        }
        Inbox::Show { messages, source, payload, output } => {
            let targets = resolve(admin, messages, source.as_deref()).await?;
            show::show(admin, targets, *payload, output.json).await.map(|()| ExitCode::SUCCESS)
        }
        Inbox::Retry { messages, source } => {
            let targets = resolve(admin, messages, source_to_change(messages, source.as_deref())).await?;
            for_each(targets, async |target| match target {
                Target::Row(record) => rows::retry(admin, &record.row).await,
                Target::One(selection) if messages.filter.number.is_some() => {
                    deferred::retry(admin, selection, Naming::Number).await
                }
                Target::One(selection) => deferred::retry(admin, selection, Naming::Id).await,
                Target::Many(selection) => deferred::retry(admin, selection, Naming::Aggregates).await,
            })
            .await
        }
        Inbox::Discard { messages, source, remember: true, yes, .. } => {
            let ids = remember::last_first(admin, messages).await?;
            for_each(ids, async |id| {
                remember::discard(admin, &messages.consumer, id, source.as_deref(), *yes).await
            })
            .await
        }
        Inbox::Discard { messages, source, stopped, yes, .. } => {
            let mut targets = resolve(admin, messages, source_to_change(messages, source.as_deref())).await?;
            // A consumer would handle the follower of a discarded head.
            targets.sort_by_key(|target| Reverse(target.number()));
            for_each(targets, async |target| match target {
                Target::Row(record) => rows::discard(admin, &record, *yes).await,
                Target::One(selection) => deferred::discard(admin, selection, Extent::Message, *yes).await,
                Target::Many(selection) => {
                    let extent = if *stopped { Extent::Stopped } else { Extent::Aggregates };
                    deferred::discard(admin, selection, extent, *yes).await
                }
            })
            .await
        }
        Inbox::Prune { older_than, consumer, failed, dry_run, yes } => {
            let prunable = Prunable { older_than: *older_than, consumer: consumer.clone(), failed: *failed };
            rows::prune(admin, &prunable, *dry_run, *yes).await
        }
    }
}

/// Connects to the database of the consumer that the command names. Looking at an inbox does not need the outbox.
async fn connect(config: &Config, command: &Inbox) -> anyhow::Result<Admin> {
    let described: Vec<String> = config.consumers.iter().map(|consumer| consumer.name.clone()).collect();
    if let Some(name) = named_consumer(command)
        && !described.is_empty()
        && !described.iter().any(|other| other == name)
    {
        notice(&format!(
            "this configuration describes {}, but not {name:?}, so the inbox in the database of postgres.url is used; \
             if another relay describes that consumer, use its configuration",
            quoted_list(&described)
        ));
    }
    if matches!(command, Inbox::List { .. } | Inbox::Show { .. }) {
        inboxes::connect(config, named_consumer(command)).await
    } else {
        inboxes::connect_to_change(config, named_consumer(command)).await
    }
}

fn named_consumer(command: &Inbox) -> Option<&str> {
    match command {
        Inbox::List { consumer, .. } | Inbox::Prune { consumer, .. } => consumer.as_deref(),
        Inbox::Show { messages, .. } | Inbox::Retry { messages, .. } | Inbox::Discard { messages, .. } => {
            Some(&messages.consumer)
        }
    }
}

/// Applies `action` to each item, and returns the last exit code that is not 0.
async fn for_each<T>(
    items: Vec<T>,
    action: impl AsyncFn(T) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    let mut worst = ExitCode::SUCCESS;
    for item in items {
        let code = action(item).await?;
        if code != ExitCode::SUCCESS {
            worst = code;
        }
    }
    Ok(worst)
}
