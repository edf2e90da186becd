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

use anyhow::bail;
use postrider_config::{Config, ConfigError};
use postrider_postgres::{Admin, Prunable, Server, preflight};

use self::arguments::Inbox;
use self::deferred::{Extent, Naming};
use self::target::{Target, resolve, source_to_change};
use crate::inboxes::{NO_INBOX, server_of};

/// Runs a subcommand of `postrider inbox`.
pub(crate) async fn inbox(config: &Config, command: &Inbox) -> anyhow::Result<ExitCode> {
    let admin = &Admin::connect(&server(config, command)?).await?;
    if !preflight::has_inbox(admin).await? {
        bail!(NO_INBOX);
    }
    match command {
        Inbox::List { consumer, all_states, limit, output, filter } => {
            list::list(admin, consumer.as_deref(), filter, *all_states, *limit, output.json).await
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

/// The database of the consumer that the command names.
pub(crate) fn server(config: &Config, command: &Inbox) -> Result<Server, ConfigError> {
    let name = match command {
        Inbox::List { consumer, .. } | Inbox::Prune { consumer, .. } => consumer.as_ref(),
        Inbox::Show { messages, .. } | Inbox::Retry { messages, .. } | Inbox::Discard { messages, .. } => {
            Some(&messages.consumer)
        }
    };
    server_of(config, name.map(String::as_str))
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
