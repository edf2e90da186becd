//! Erases events in the inboxes of the described consumers, and lets the later events of their aggregates pass.
//!
//! The inboxes come before the outbox, for two reasons. Only the rows say which ids and sequence numbers will never arrive, so
//! an interrupted command could not be repeated without them. And every message that is deferred by then belongs to an event
//! from before the erasure, so no later event is touched.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::anyhow;
use postrider_config::{Config, Consumer};
use postrider_lookup::consumers::described;
use postrider_lookup::events::{EventFilter, read_time_us};
use postrider_lookup::inbox::access::may_exist;
use postrider_lookup::served;
use postrider_postgres::quarantine::spellings::id_spellings;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error, Reason, RelayTarget};
use postrider_relay::{AggregateKey, ShellCommand};
use serde::Serialize;

use super::messages;
use super::places::Unreached;
use super::queries::messages::ErasedMessage;
use crate::inboxes::consumer::{ConsumerInbox, deferring};
use crate::inboxes::{deferred, described};

/// The inbox refuses a longer message id, or a longer aggregate with a sequence number.
const ID_BYTES_MAX: usize = 255;
const AGGREGATE_BYTES_MAX: usize = 1000;

/// What the erasure does in one inbox. Its fields are the keys of `--json`.
#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    pub(super) name: String,
    /// The deferred messages that are deleted.
    pub(super) deferred: u64,
    /// The other messages that it has not completed, and skips if they arrive.
    pub(super) skipped: u64,
}

/// The described consumers that have an inbox, and what is to be erased there.
pub(super) struct Consumers<'a> {
    config: &'a Config,
    inboxes: Vec<Reached<'a>>,
    messages: Vec<ErasedMessage>,
    /// The aggregates of which every event is erased.
    aggregates: Vec<AggregateKey>,
    /// The values of `--id`, which can name a deferred message whose row is gone.
    given_ids: Vec<String>,
}

struct Reached<'a> {
    consumer: &'a Consumer,
    inbox: ConsumerInbox,
    /// The time from which it gets every event, in microseconds since the Unix epoch.
    since_us: Option<i64>,
}

impl<'a> Consumers<'a> {
    /// Connects to every inbox that `except` does not name, and reads the selected events.
    pub(super) async fn open(
        admin: &Admin,
        config: &'a Config,
        target: &RelayTarget,
        filter: &EventFilter,
        except: &[String],
    ) -> anyhow::Result<Self> {
        let mut inboxes = Vec::new();
        for described in described(admin, config).await? {
            let consumer = described.consumer;
            if except.contains(&place(&consumer.name)) {
                continue;
            }
            let inbox = described::open(config, &described, admin)
                .await
                .map_err(|error| unreachable(consumer, &error))?;
            let since_us = read_time_us(admin, described.since.as_deref()).await?;
            inboxes.extend(inbox.map(|inbox| Reached { consumer, inbox, since_us }));
        }
        let messages = if inboxes.is_empty() && !may_exist(admin).await? {
            Vec::new()
        } else {
            messages::read(admin, config, target, filter).await?
        };
        // With `--table`, the aggregate's events in the other tables stay.
        let has_all_tables = target.tables().len() == config.outbox.table.len();
        let aggregates = if has_all_tables { filter.aggregates.clone() } else { Vec::new() };
        let given_ids = if has_all_tables { id_spellings(&filter.ids) } else { Vec::new() };
        Ok(Self { config, inboxes, messages, aggregates, given_ids })
    }

    /// Counts the messages in every inbox, and then erases them if that `is_confirmed`.
    pub(super) async fn erase(&self, outbox: &Admin, is_confirmed: bool) -> anyhow::Result<Vec<Outcome>> {
        let mut plans = Vec::new();
        for reached in &self.inboxes {
            if is_confirmed {
                Box::pin(served::check_original(self.config, reached.consumer, outbox))
                    .await
                    .map_err(|error| unreachable(reached.consumer, &error.into()))?;
            }
            plans.push(
                self.plan(reached).await.map_err(|error| unreachable(reached.consumer, &error.into()))?,
            );
        }
        for (reached, plan) in self.inboxes.iter().zip(&plans).filter(|_| is_confirmed) {
            self.apply(reached, plan).await.map_err(|error| {
                anyhow!(
                    "erase the messages of the consumer {:?}, so the outbox is unchanged; repeat the command: {error}",
                    reached.consumer.name
                )
            })?;
        }
        Ok(plans.into_iter().map(|plan| plan.outcome).collect())
    }

    /// Finds the undescribed consumers that have deferred a matching message in the outbox's database. The same id or aggregate
    /// may be another sender's there, so nothing is deleted.
    pub(super) async fn undescribed(&self, admin: &Admin) -> Result<Vec<Unreached>, Error> {
        if !may_exist(admin).await? {
            return Ok(Vec::new());
        }
        let mut names = match deferring(admin, &self.ids(), &self.aggregates).await {
            Err(Error::Stop(problem)) if problem.reason == Reason::Rights => {
                let (place, role) = ("postrider.inbox_deferred".to_owned(), quoted(&admin.server().user));
                let reason = format!(
                    "role {role} may not search it for the messages of undescribed consumers. This allows that without revealing \
                     a payload: grant select (consumer, message_id, aggregate) on {place} to {role}"
                );
                return Ok(vec![Unreached { place, reason }]);
            }
            names => names?,
        };
        names.retain(|name| self.inboxes.iter().all(|reached| reached.consumer.name != *name));
        let reason = "it has deferred matching messages in this database, and no [[consumer]] section describes its inbox; \
            delete them with postrider inbox discard";
        Ok(names.iter().map(|name| Unreached { place: place(name), reason: reason.to_owned() }).collect())
    }

    fn ids(&self) -> Vec<&str> {
        let ids = self.messages.iter().filter_map(|message| message.id.as_ref()).chain(&self.given_ids);
        ids.map(String::as_str).collect()
    }

    /// Skips the numbers of events that were committed after [`Self::open`], and have been erased too.
    pub(super) async fn skip_latest(&self, last_seqs: &[(AggregateKey, i64)]) -> anyhow::Result<()> {
        for (aggregate, seq) in last_seqs.iter().filter(|_| !self.aggregates.is_empty()) {
            for reached in &self.inboxes {
                let is_own = |message: &ErasedMessage| message.aggregate.as_ref() == Some(aggregate);
                if !self.received_by(reached).any(is_own) {
                    continue;
                }
                let skip = async {
                    if reached.inbox.has_sequence(aggregate).await? {
                        reached.inbox.skip_through(aggregate, *seq).await?;
                        reached.inbox.retry_early(aggregate).await?;
                    }
                    Ok::<_, Error>(())
                };
                skip.await.map_err(|error| {
                    anyhow!(
                        "let the consumer {:?} continue after the sequence number {seq}; the events are erased, so call \
                         postrider.inbox_resynchronise in its database: {error}",
                        reached.consumer.name
                    )
                })?;
            }
        }
        Ok(())
    }

    /// A message whose route is unknown may have been meant for any consumer.
    fn received_by(&self, reached: &Reached<'_>) -> impl Iterator<Item = &ErasedMessage> {
        self.messages.iter().filter(|message| {
            message
                .route
                .as_ref()
                .is_none_or(|(exchange, key)| reached.consumer.receives(self.config, exchange, key))
        })
    }

    async fn plan(&self, reached: &Reached<'_>) -> Result<Plan<'_>, Error> {
        let ids: BTreeSet<_> =
            self.received_by(reached).filter_map(|message| message.id.as_deref()).collect();
        let ids: Vec<_> = ids.into_iter().filter(|id| (1..=ID_BYTES_MAX).contains(&id.len())).collect();
        let progress = reached.inbox.progress(&ids).await?;
        let status = |id: &str| progress.get(id).map(|progress| progress.status.as_str());
        let open_ids: Vec<_> = ids.into_iter().filter(|id| status(id) != Some("completed")).collect();
        let skipped =
            open_ids.iter().filter(|id| matches!(status(id), None | Some("received" | "failed"))).count();
        // A discarded message counts as open, in case an earlier run was interrupted before it skipped the number.
        let is_open = |message: &&ErasedMessage| {
            let progress = message.id.as_ref().and_then(|id| progress.get(id));
            progress.is_none_or(|progress| progress.status != "completed" || progress.is_discarded)
        };
        let mut numbers = BTreeMap::<_, BTreeMap<_, _>>::new();
        for message in self.received_by(reached).filter(is_open) {
            if let (Some(aggregate), Some(seq @ 1..)) = (&message.aggregate, message.seq)
                && aggregate.parts().0.len() + aggregate.parts().1.len() < AGGREGATE_BYTES_MAX
            {
                numbers.entry(aggregate).or_default().insert(seq, message.time_us);
            }
        }
        let deferred = self.deferred(reached).await?.len() as u64;
        let outcome = Outcome { name: reached.consumer.name.clone(), deferred, skipped: skipped as u64 };
        Ok(Plan { open_ids, numbers, outcome })
    }

    /// The bindings do not count here, because they may have changed since a message was deferred.
    async fn deferred(&self, reached: &Reached<'_>) -> Result<Vec<i64>, Error> {
        reached.inbox.deferred(&self.ids(), &self.aggregates).await
    }

    /// The ids come first, so that a message which is still in the queue cannot be deferred after the others were deleted.
    async fn apply(&self, reached: &Reached<'_>, plan: &Plan<'_>) -> Result<(), Error> {
        let inbox = &reached.inbox;
        for id in &plan.open_ids {
            inbox.refuse(id).await?;
        }
        for number in self.deferred(reached).await? {
            deferred::discard(&inbox.admin, number).await?;
        }
        for (aggregate, numbers) in &plan.numbers {
            match numbers.last_key_value() {
                Some((last, _)) if !self.aggregates.is_empty() => {
                    inbox.skip_through(aggregate, *last).await?;
                }
                _ => {
                    for (&seq, &time_us) in numbers {
                        // A consumer that has joined later may begin the aggregate at any number.
                        let is_first =
                            seq == 1 && (reached.since_us.is_none() || time_us >= reached.since_us);
                        inbox.skip(aggregate, seq, is_first).await?;
                    }
                    inbox.retry_early(aggregate).await?;
                }
            }
        }
        Ok(())
    }
}

/// The changes to one inbox, apart from its deferred messages.
struct Plan<'a> {
    /// The messages that the consumer has not completed.
    open_ids: Vec<&'a str>,
    /// The sequence numbers that it will not handle, each with its event's time.
    numbers: BTreeMap<&'a AggregateKey, BTreeMap<i64, Option<i64>>>,
    outcome: Outcome,
}

/// A consumer's name for `--except`.
fn place(consumer: &str) -> String {
    format!("consumer:{consumer}")
}

fn unreachable(consumer: &Consumer, error: &anyhow::Error) -> anyhow::Error {
    let (name, except) = (&consumer.name, ShellCommand::new("--except").argument(&place(&consumer.name)));
    anyhow!(
        "reach the inbox of the consumer {name:?}, so nothing was erased ({except} leaves it out): {error:#}"
    )
}
