//! Queries behind `postrider inbox` for deferred messages. The rules are in `sql/inbox_deferred.sql`.

use std::ops::RangeInclusive;

use postrider_lookup::inbox::access::{may_exist, with_grant, with_select_grant};
use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::{Admin, Error};
use postrider_relay::AggregateKey;
use serde::Serialize;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::rows::InboxRow;

/// How many messages are in memory at a time while a command works through a selection.
pub(crate) const PAGE: u32 = 500;

/// Selects deferred messages. A message must match every criterion that is set.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    /// The consumer's name.
    pub(crate) consumer: Option<String>,
    /// The sender's name.
    pub(crate) source: Option<String>,
    /// The message id.
    pub(crate) message_id: Option<String>,
    /// Any of these aggregates.
    pub(crate) aggregates: Vec<AggregateKey>,
    /// The numbers under which the messages are stored.
    pub(crate) numbers: RangeInclusive<i64>,
}

impl Default for Selection {
    fn default() -> Self {
        Self { consumer: None, source: None, message_id: None, aggregates: Vec::new(), numbers: 0..=i64::MAX }
    }
}

impl Selection {
    /// Leaves out the messages up to this number.
    pub(crate) fn skip_through(&mut self, number: i64) {
        self.numbers = number.saturating_add(1)..=*self.numbers.end();
    }
}

/// A deferred message without its content. Its fields are the keys of `--json`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Message {
    /// The keys that it shares with a row of the inbox. `message_id` is empty if it has no id.
    #[serde(flatten)]
    pub(crate) row: InboxRow,
    /// The number under which it is stored.
    pub(crate) number: i64,
    /// Its aggregate, as `--aggregate` spells it.
    pub(crate) aggregate: Option<String>,
    /// Its sequence number, if the consumer checks those.
    pub(crate) seq: Option<i64>,
    /// The queue whose consumer retries it.
    pub(crate) queue: String,
    /// How its last attempt ended.
    pub(crate) reason: Option<String>,
    /// When it first failed.
    pub(crate) failing_since: Option<String>,
    /// When it is tried next.
    pub(crate) due_at: Option<String>,
    /// The size of its body and properties.
    pub(crate) bytes: i64,
    /// False for a mismatch and for a message without an id.
    #[serde(skip)]
    pub(crate) can_be_retried: bool,
    /// Whether it waits behind another message.
    #[serde(skip)]
    pub(crate) is_follower: bool,
}

impl Message {
    /// What identifies it in a report.
    pub(crate) fn name(&self) -> Name {
        let message_id = Some(self.row.message_id.clone()).filter(|id| !id.is_empty());
        Name { number: self.number, message_id, aggregate: self.aggregate.clone() }
    }
}

/// Identifies a message in a report.
#[derive(Clone, Debug)]
pub(crate) struct Name {
    /// The number under which it is stored.
    pub(crate) number: i64,
    /// Its id.
    pub(crate) message_id: Option<String>,
    /// Its aggregate, as `--aggregate` spells it.
    pub(crate) aggregate: Option<String>,
}

/// What is stored of a message.
#[derive(Debug)]
pub(crate) struct Content {
    /// The hash of the body, in hexadecimal digits.
    pub(crate) sha256: String,
    /// Everything but the body, in the consumer's format.
    pub(crate) properties: Vec<u8>,
    /// The body, if it was requested.
    pub(crate) body: Option<Vec<u8>>,
}

/// The size of a selection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// The number of messages.
    pub(crate) messages: u64,
    /// How many of them are retrying or blocked.
    pub(crate) not_stopped: u64,
    /// The size of their bodies and properties.
    pub(crate) bytes: u64,
    /// The highest of their numbers.
    pub(crate) last_number: i64,
}

/// The result of [`retry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retried {
    /// The message is due, or an attempt is running.
    Due,
    /// It waits behind the head of its aggregate.
    Blocked,
    /// It can only be discarded.
    Stopped,
    /// It is no longer stored.
    Missing,
}

/// Counts the selected messages.
pub(crate) async fn totals(admin: &Admin, selection: &Selection) -> Result<Totals, Error> {
    let rows = select(admin, include_str!("deferred/totals.sql"), selection, &[]).await?;
    Ok(rows.first().map_or_else(Totals::default, |row| {
        let count = |name: &str| row.get::<_, i64>(name).cast_unsigned();
        Totals {
            messages: count("messages"),
            not_stopped: count("not_stopped"),
            bytes: count("bytes"),
            last_number: row.get("last_number"),
        }
    }))
}

/// Returns the first `limit` selected messages by number. `stopped` keeps only those that are stopped, or are not.
pub(crate) async fn oldest_first(
    admin: &Admin,
    selection: &Selection,
    stopped: Option<bool>,
    limit: u32,
) -> Result<Vec<Message>, Error> {
    let limit = i64::from(limit);
    let more: [Parameter<'_>; 2] = [(&stopped, Type::BOOL), (&limit, Type::INT8)];
    let rows = select(admin, include_str!("deferred/oldest_first.sql"), selection, &more).await?;
    Ok(rows.iter().map(message).collect())
}

/// Reads a selection in pages, starting with the last message of each aggregate. It omits mismatches and messages
/// without an id, which are in no order.
#[derive(Debug, Default)]
pub(crate) struct LastFirst {
    key: Option<String>,
    rank: i64,
    number: i64,
}

impl LastFirst {
    /// Returns the next page, which is empty at the end.
    pub(crate) async fn next_page(
        &mut self,
        admin: &Admin,
        selection: &Selection,
    ) -> Result<Vec<Name>, Error> {
        let limit = i64::from(PAGE);
        let more: [Parameter<'_>; 4] = [
            (&self.key, Type::TEXT),
            (&self.rank, Type::INT8),
            (&self.number, Type::INT8),
            (&limit, Type::INT8),
        ];
        let rows = select(admin, include_str!("deferred/last_first.sql"), selection, &more).await?;
        if let Some(last) = rows.last() {
            *self = Self { key: last.get("key_text"), rank: last.get("rank"), number: last.get("number") };
        }
        let name = |row: &Row| Name {
            number: row.get("number"),
            message_id: row.get("message_id"),
            aggregate: aggregate(row),
        };
        Ok(rows.iter().map(name).collect())
    }
}

/// Returns the content of a message, or `None` if it is no longer stored.
pub(crate) async fn content(admin: &Admin, number: i64, with_body: bool) -> Result<Option<Content>, Error> {
    let parameters: [Parameter<'_>; 2] = [(&number, Type::INT8), (&with_body, Type::BOOL)];
    let rows = read(admin, include_str!("deferred/content.sql"), &parameters).await?;
    Ok(rows.first().map(|row| Content {
        sha256: row.get("content_sha256"),
        properties: row.get("properties"),
        body: row.get("body"),
    }))
}

/// Makes a head due now, and starts its attempts again.
pub(crate) async fn retry(admin: &Admin, number: i64) -> Result<Retried, Error> {
    Ok(match call(admin, "retry", include_str!("deferred/retry.sql"), number).await?.as_str() {
        "retrying" => Retried::Due,
        "blocked" => Retried::Blocked,
        "missing" => Retried::Missing,
        _ => Retried::Stopped,
    })
}

/// Deletes a message without handling it. Returns false if a handler or another operator came first.
pub(crate) async fn discard(admin: &Admin, number: i64) -> Result<bool, Error> {
    Ok(call(admin, "discard", include_str!("deferred/discard.sql"), number).await? == "discarded")
}

/// Runs a query whose first six parameters are the selection.
async fn select(
    admin: &Admin,
    statement: &str,
    selection: &Selection,
    more: &[Parameter<'_>],
) -> Result<Vec<Row>, Error> {
    if !may_exist(admin).await? {
        return Ok(Vec::new());
    }
    let aggregates: Vec<String> = selection.aggregates.iter().flat_map(stored_names).collect();
    let mut parameters: Vec<Parameter<'_>> = vec![
        (&selection.consumer, Type::TEXT),
        (&selection.source, Type::TEXT),
        (&selection.message_id, Type::TEXT),
        (&aggregates, Type::TEXT_ARRAY),
        (selection.numbers.start(), Type::INT8),
        (selection.numbers.end(), Type::INT8),
    ];
    parameters.extend_from_slice(more);
    read(admin, statement, &parameters).await
}

async fn read(admin: &Admin, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
    let what = "read the deferred messages";
    let rows = admin.query_within(what, Operation::ReadInbox, SCAN_TIMEOUT, statement, parameters).await;
    rows.map_err(|error| with_select_grant(error, admin))
}

/// Calls the function `inbox_<verb>` in a transaction of its own.
async fn call(admin: &Admin, verb: &str, statement: &str, number: i64) -> Result<String, Error> {
    let what = format!("{verb} the deferred message number {number}");
    let parameters: [Parameter<'_>; 1] = [(&number, Type::INT8)];
    let query = || admin.query_within(&what, Operation::ChangeInbox, SCAN_TIMEOUT, statement, &parameters);
    let privilege = format!("execute on function postrider.inbox_{verb}");
    let rows =
        admin.retry_on_rollback(query).await.map_err(|error| with_grant(error, admin, verb, &privilege))?;
    Ok(rows[0].get("result"))
}

fn aggregate(row: &Row) -> Option<String> {
    row.get::<_, Option<&str>>("aggregate").map(spelled_name)
}

fn message(row: &Row) -> Message {
    Message {
        row: InboxRow {
            consumer: row.get("consumer"),
            source: row.get("source"),
            message_id: row.get::<_, Option<String>>("message_id").unwrap_or_default(),
            status: row.get("state"),
            attempts: row.get("attempts"),
            lease_owner: None,
            received_at: row.get("deferred_at"),
            completed_at: None,
            outcome: None,
            last_error: row.get("last_error"),
        },
        number: row.get("number"),
        aggregate: aggregate(row),
        seq: row.get("seq"),
        queue: row.get("queue"),
        reason: row.get("reason"),
        failing_since: row.get("failing_since"),
        due_at: row.get("due_at"),
        bytes: row.get("bytes"),
        can_be_retried: row.get("can_be_retried"),
        is_follower: row.get("is_follower"),
    }
}

/// All names in the inbox that the commands spell like this aggregate, as `TYPE/ID`.
/// A caller in SQL may use any name.
pub(crate) fn stored_names(aggregate: &AggregateKey) -> Vec<String> {
    let (kind, id) = aggregate.parts();
    let verbatim = Some(format!("{kind}/{id}")).filter(|text| spelled_name(text) == *text);
    aggregate.readings().iter().map(escaped_name).chain(verbatim).collect()
}

/// The name that the libraries give an aggregate. They put a backslash before each slash and backslash of the type.
pub(crate) fn escaped_name(aggregate: &AggregateKey) -> String {
    let (kind, id) = aggregate.parts();
    format!("{}/{id}", kind.replace('\\', r"\\").replace('/', r"\/"))
}

/// Removes the escapes from a name. A name that no library would have built is returned unchanged.
fn spelled_name(name: &str) -> String {
    let mut kind = String::new();
    let mut rest = name.chars();
    while let Some(character) = rest.next() {
        match character {
            '/' => return format!("{kind}/{}", rest.as_str()),
            '\\' => match rest.next() {
                Some(escaped @ ('\\' | '/')) => kind.push(escaped),
                _ => break,
            },
            _ => kind.push(character),
        }
    }
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_selected_by_its_spelling() {
        for (name, spelling) in [
            ("order/42", "order/42"),
            ("shop/order/42", "shop/order/42"),
            (r"shop\/order/42", "shop/order/42"),
            (r"App\\Order/a\\b", r"App\Order/a\\b"),
            (r"App\Order/42", r"App\Order/42"),
            (r"a\/b", r"a\/b"),
        ] {
            assert_eq!(spelled_name(name), spelling);
            let selected = stored_names(&spelling.parse().expect("an aggregate"));
            assert!(selected.iter().any(|other| other == name), "{name}: {selected:?}");
            assert!(selected.iter().all(|other| spelled_name(other) == spelling), "{name}: {selected:?}");
        }
    }
}
