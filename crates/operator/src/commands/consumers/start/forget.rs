//! Makes a consumer's inbox forget the events of a rebuild.

use anyhow::bail;
use postrider_config::Consumer;
use postrider_lookup::inbox::inbox_sources;
use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::{Admin, Error};
use postrider_relay::{AggregateKey, HeaderValue, Message, ShellCommand};
use postrider_terminal::table::quoted_list;
use tokio_postgres::types::Type;

use super::sender::Entry;

const WHAT: &str = "forget the handled events";

/// One consumer's records of this relay's events.
pub(super) struct Records<'a> {
    inbox: Admin,
    consumer: &'a str,
    source: &'a str,
}

impl<'a> Records<'a> {
    /// Fails unless the records can be forgotten. It changes nothing.
    pub(super) async fn open(inbox: Admin, consumer: &'a Consumer) -> anyhow::Result<Self> {
        let (name, source) = (&*consumer.name, consumer.source.as_deref().unwrap_or_default());
        let sources: Vec<_> = inbox_sources(&inbox, name).await?.received.into_keys().collect();
        if !sources.is_empty() && !sources.iter().any(|known| known == source) {
            bail!(
                "{WHAT}: the inbox has no message from the source {source:?}, only from {}. Set source in the consumer's section",
                quoted_list(&sources)
            );
        }
        // A deferred message would be retried before the earlier events of its aggregate.
        let deferred = "select from postrider.inbox_deferred where consumer = $1 and source = $2 limit 1";
        if inbox.exists(WHAT, Operation::Operate, deferred, &[name, source]).await? {
            let list = ShellCommand::new("postrider inbox list").option("--consumer", name);
            bail!("{WHAT}: the consumer has deferred messages. Retry or discard those that `{list}` shows");
        }
        let records = Self { inbox, consumer: name, source };
        // This checks the privileges.
        records.forget(&[]).await?;
        Ok(records)
    }

    /// Forgets these messages, unless they were discarded, and rewinds the sequence numbers of their aggregates.
    pub(super) async fn forget(&self, messages: &[Entry]) -> Result<(), Error> {
        let (ids, aggregates, numbers): (Vec<_>, Vec<_>, Vec<_>) = messages
            .iter()
            .map(|(aggregate, message)| {
                (message.message_id(), aggregate.as_ref().map(inbox_name), sequence_number(message))
            })
            .collect();
        let parameters: [Parameter<'_>; 5] = [
            (&self.consumer, Type::TEXT),
            (&self.source, Type::TEXT),
            (&ids, Type::TEXT_ARRAY),
            (&aggregates, Type::TEXT_ARRAY),
            (&numbers, Type::INT8_ARRAY),
        ];
        let statement = include_str!("forget.sql");
        self.inbox
            .query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, statement, &parameters)
            .await
            .map(drop)
    }
}

/// The name that the consumer libraries give an aggregate.
fn inbox_name(aggregate: &AggregateKey) -> String {
    let (kind, id) = aggregate.parts();
    format!("{}/{id}", kind.replace('\\', r"\\").replace('/', r"\/"))
}

fn sequence_number(message: &Message) -> Option<i64> {
    match message.headers().find(|(name, _)| *name == "aggregate_seq")?.1 {
        HeaderValue::Long(number) => Some(number),
        HeaderValue::Int(number) => Some(number.into()),
        HeaderValue::Text(text) => text.parse().ok(),
        HeaderValue::Bool(_) | HeaderValue::Timestamp(_) => None,
    }
}
