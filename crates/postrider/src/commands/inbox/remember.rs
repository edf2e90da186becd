//! `postrider inbox discard --remember`: accepts the loss of a message, whether or not the inbox has seen it.

use std::process::ExitCode;

use anyhow::bail;
use postrider_postgres::Admin;
use postrider_postgres::internal::deferred::{PAGE, Selection, oldest_first};
use postrider_postgres::internal::operator::{self, Remembered};

use super::deferred::{self, Extent};
use super::{quoted_list, unknown_consumer};
use crate::cli::MessageSelection;
use crate::commands::unconfirmed;
use crate::config::ConfigError;
use crate::output::table::escape;
use crate::output::{notice, print};

/// The inbox refuses a longer consumer, source or message id.
const NAME_BYTES_MAX: usize = 255;

pub(super) async fn discard(
    admin: &Admin,
    messages: &MessageSelection,
    source: Option<&str>,
    yes: bool,
) -> anyhow::Result<ExitCode> {
    let (consumer, id) = (&messages.consumer, messages.id.as_deref().expect("--remember requires --id"));
    for (option, name) in
        [("--consumer", &**consumer), ("--id", id), ("--source", source.unwrap_or_default())]
    {
        if name.len() > NAME_BYTES_MAX {
            bail!(ConfigError(format!("read {option}: the inbox allows at most {NAME_BYTES_MAX} bytes")));
        }
    }
    let source = check_source(admin, consumer, source).await?;
    let selection = Selection {
        consumer: Some(consumer.clone()),
        source: Some(source.to_owned()),
        message_id: Some(id.to_owned()),
        ..Selection::default()
    };
    let stored = oldest_first(admin, &selection, None, PAGE).await?;
    for mismatch in stored.iter().filter(|message| !message.can_be_retried) {
        notice(&format!(
            "a mismatch with this id is stored: discard it too, with --number {}",
            mismatch.number
        ));
    }
    // The discard of a deferred message records its id anyway, and lets its aggregate continue.
    if let Some(message) = stored.iter().find(|message| message.can_be_retried) {
        let selection = Selection { numbers: message.number..=message.number, ..selection };
        return deferred::discard(admin, selection, Extent::Message, yes).await;
    }
    let id_text = escape(id);
    if !yes {
        return Ok(unconfirmed(&format!(
            "the message {id_text} of consumer {} would be recorded as discarded, and a later delivery would be skipped as \
             a duplicate; nothing was changed, add --yes to confirm",
            escape(consumer)
        )));
    }
    match operator::inbox_remember(admin, consumer, source, id).await? {
        Remembered::Discarded => print(&format!("recorded {id_text} as discarded\n"))?,
        Remembered::Completed => print(&format!(
            "{id_text} is already completed and keeps its outcome; any other message with this id counts as discarded\n"
        ))?,
        Remembered::Leased => {
            bail!(
                "discard a message that a worker has leased: try again after the lease expires or the attempt fails"
            )
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A record under a name that the consumer does not use would neither stop a delivery nor be found by `verify --source`.
async fn check_source<'a>(admin: &Admin, consumer: &str, source: Option<&'a str>) -> anyhow::Result<&'a str> {
    let known = operator::inbox_sources(admin, consumer).await?;
    match source {
        _ if known.is_empty() => notice(&unknown_consumer(admin, consumer).await?),
        None if !known.contains("") => bail!(ConfigError(format!(
            "choose the source of the message: give --source with one of {}",
            quoted_list(&known)
        ))),
        Some(source) if !known.contains(source) => notice(&format!(
            "the consumer has no message from the source {source:?}, only from {}",
            quoted_list(&known)
        )),
        _ => {}
    }
    Ok(source.unwrap_or_default())
}
