//! Opens the inbox of a consumer that the configuration describes, for `find` and `erase`.

use anyhow::bail;
use postrider_config::{Config, Consumer};
use postrider_lookup::consumers::{Described, connect_inbox};
use postrider_lookup::inbox::inbox_sources;
use postrider_postgres::{Admin, preflight};
use postrider_terminal::table::quoted_list;

use super::consumer::ConsumerInbox;

/// Returns `None` if the consumer has no inbox.
pub(crate) async fn open(
    config: &Config,
    described: &Described<'_>,
    outbox: &Admin,
) -> anyhow::Result<Option<ConsumerInbox>> {
    let consumer = described.consumer;
    let Some(admin) = Box::pin(connect_inbox(config, consumer, outbox)).await? else { return Ok(None) };
    if !preflight::has_inbox(&admin).await? {
        bail!(
            "find an inbox in its database: correct inbox in its section, or run postrider consumers apply"
        );
    }
    let source = source(&admin, consumer).await?;
    Ok(Some(ConsumerInbox { admin, consumer: consumer.name.clone(), source }))
}

/// The same id or aggregate can mean something else under another source, so only one source counts.
async fn source(admin: &Admin, consumer: &Consumer) -> anyhow::Result<String> {
    if let Some(source) = &consumer.source {
        return Ok(source.clone());
    }
    let received = inbox_sources(admin, &consumer.name).await?.received;
    // The inbox stores a copy from a second queue under `SOURCE@QUEUE`.
    let is_copy = |name: &str| name.match_indices('@').any(|(at, _)| received.contains_key(&name[..at]));
    match received.keys().filter(|name| !is_copy(name)).collect::<Vec<_>>()[..] {
        [only] => Ok(only.clone()),
        ref several @ [_, _, ..] if !received.contains_key("") => {
            bail!(
                "choose its source: set source in its section to one of {}",
                quoted_list(several.iter().copied())
            )
        }
        _ => Ok(String::new()),
    }
}
