//! `postrider inbox discard --remember`: accepts the loss of a message, whether or not the inbox has seen it.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::bail;
use postrider_config::ConfigError;
use postrider_lookup::inbox::{InboxLookup, InboxSources, InboxState, inbox_sources, unknown_consumer};
use postrider_postgres::Admin;
use postrider_terminal::table::{escape, quoted_list};
use postrider_terminal::{notice, print};

use super::arguments::MessageSelection;
use super::deferred::{self, Extent};
use crate::exit::{failure, unconfirmed};
use crate::inboxes::deferred::{PAGE, Selection, oldest_first};
use crate::inboxes::rows::{Remembered, inbox_remember};

/// The inbox refuses a longer consumer, source or message id.
const NAME_BYTES_MAX: usize = 255;

/// The values of `--id`, beginning with the latest deferred message. A consumer would handle the follower of a discarded head.
pub(super) async fn last_first<'a>(
    admin: &Admin,
    messages: &'a MessageSelection,
) -> anyhow::Result<Vec<&'a str>> {
    let mut numbered = BTreeSet::new();
    for id in &messages.filter.id {
        let selection = Selection {
            consumer: Some(messages.consumer.clone()),
            message_id: Some(id.clone()),
            ..Selection::default()
        };
        numbered.insert((
            oldest_first(admin, &selection, None, 1).await?.pop().map(|message| message.number),
            &**id,
        ));
    }
    Ok(numbered.into_iter().rev().map(|(_, id)| id).collect())
}

pub(super) async fn discard(
    admin: &Admin,
    consumer: &str,
    id: &str,
    source: Option<&str>,
    yes: bool,
) -> anyhow::Result<ExitCode> {
    for (option, name) in [("--consumer", consumer), ("--id", id), ("--source", source.unwrap_or_default())] {
        if name.len() > NAME_BYTES_MAX {
            bail!(ConfigError(format!("read {option}: the inbox allows at most {NAME_BYTES_MAX} bytes")));
        }
    }
    let sources = inbox_sources(admin, consumer).await?;
    if source.is_none() && !sources.received.is_empty() && !sources.contains("") {
        bail!(ConfigError(format!(
            "choose the source of the message: give --source with one of {}",
            quoted_list(sources.received.keys())
        )));
    }
    let source = source.unwrap_or_default();
    if let Some(doubt) = doubt(admin, consumer, source, id, &sources).await? {
        notice(&format!("the record probably matches no message: {doubt}"));
    }
    let selection = Selection {
        consumer: Some(consumer.to_owned()),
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
    match inbox_remember(admin, consumer, source, id).await? {
        Remembered::Discarded => print(&format!("recorded {id_text} as discarded\n"))?,
        Remembered::Completed => print(&format!(
            "{id_text} is already completed and keeps its outcome; any other message with this id counts as discarded\n"
        ))?,
        Remembered::Leased => {
            return Ok(failure(&format!(
                "{id_text} was not discarded: a worker has leased it; try again after the lease expires or the attempt fails"
            )));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Says why the consumer, the source or the id looks mistyped. Such a record stops no delivery. It is only a warning, because the
/// first message of a consumer or of a sender can be lost too.
async fn doubt(
    admin: &Admin,
    consumer: &str,
    source: &str,
    id: &str,
    sources: &InboxSources,
) -> anyhow::Result<Option<String>> {
    let Some(samples) = sources.received.get(source) else {
        return Ok(Some(if !sources.received.is_empty() {
            let known = quoted_list(sources.received.keys());
            format!("the consumer has no message from the source {source:?}, only from {known}")
        } else if sources.only_remembered.is_empty() {
            unknown_consumer(admin, consumer).await?
        } else {
            format!("the consumer {consumer:?} has not received any message")
        }));
    };
    let received_from = async |sources: Vec<String>| {
        let mut traces = InboxLookup::open(admin, consumer, sources).await?.traces(&[id]).await?;
        anyhow::Ok(traces.remove(id).filter(|trace| trace.is_received))
    };
    if received_from(vec![source.to_owned()]).await?.is_some() {
        return Ok(None);
    }
    let others = sources.received.keys().filter(|other| *other != source).cloned().collect();
    // Two senders can use the same number, so a completed message of another sender says nothing about this one.
    let is_meant = |state| state != InboxState::Completed || IdForm::of(id) == IdForm::Uuid;
    if received_from(others).await?.is_some_and(|trace| is_meant(trace.state)) {
        return Ok(Some(format!("the consumer has received this id from another source than {source:?}")));
    }
    let example = samples.first().filter(|first| {
        let usual = IdForm::of(first);
        IdForm::of(id) != usual && samples.iter().all(|sample| IdForm::of(sample) == usual)
    });
    Ok(example.map(|example| format!("the consumer's message ids look like {example:?}")))
}

/// Tells apart the ids that an operator may confuse, such as that of an outbox row and that of its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdForm {
    Number,
    /// A UUID as PostgreSQL prints it. The inbox compares ids as text, so another spelling is another id.
    Uuid,
    Other,
}

impl IdForm {
    fn of(id: &str) -> Self {
        let is_lower_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-');
        if id.bytes().all(|byte| byte.is_ascii_digit()) {
            Self::Number
        } else if id.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && id.bytes().all(is_lower_hex) {
            Self::Uuid
        } else {
            Self::Other
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_or_respelled_id_has_another_form() {
        let uuid = "2ea2faaa-6032-4835-96d5-6b8f03a8138e";
        assert_eq!([uuid, "42"].map(IdForm::of), [IdForm::Uuid, IdForm::Number]);
        for id in [&uuid[1..], &uuid.to_uppercase(), &uuid.replace('-', ""), "42 ", "order-42"] {
            assert_eq!(IdForm::of(id), IdForm::Other, "{id}");
        }
    }
}
