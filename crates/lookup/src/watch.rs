//! Reads the state of the described consumers: their inboxes, their queues, and whether they hold pruning back.
//!
//! The inboxes are read concurrently and with a deadline, so one that hangs changes no other consumer's figures. Each has a
//! connection of its own, which stays open because a login costs the server far more than a reading. The consumers in the
//! outbox's database have the same tables, and share one connection.

mod figures;
mod trouble;

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::{join, join_all};
use postrider_config::{Config, Consumer, build};
use postrider_postgres::{Admin, Error, consumers};
use postrider_rabbitmq::ready_messages;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

pub use self::figures::{Count, Figures, Limit, Precision};
use crate::consumers::connect_inbox;

/// The time for connecting to an inbox and reading it.
const DEADLINE: Duration = Duration::from_secs(10);

/// A consumer's figures, and the open transactions of the handlers in its database.
type Found = (Figures, Vec<String>);

/// The described consumers at one time, in the order of the configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reading {
    /// Seconds since the Unix epoch.
    pub read_at: u64,
    pub list: Vec<Watched>,
}

/// The state of one consumer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Watched {
    pub name: String,
    pub inbox: Inbox,
    pub queue: Queue,
    /// Whether it held back the last attempt to prune, or `None` if the record could not be read.
    pub holds_pruning: Option<bool>,
    /// Why it did, such as "lacks 3 old events or more".
    pub hold: Option<String>,
    /// Sentences that quote nothing from a row or a server.
    pub problems: Vec<String>,
    pub next: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Inbox {
    /// The section describes none.
    None,
    Unreadable {
        error: String,
    },
    Readable(Figures),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Queue {
    /// The broker is unreachable, or does not tell this user.
    Unknown,
    /// The queue or one of its partitions does not exist.
    Missing,
    /// The messages that no consumer has received yet.
    Counted { messages: u64 },
}

impl Reading {
    /// The time since the consumers were read.
    pub fn age(&self) -> Duration {
        Duration::from_secs(unix_s().saturating_sub(self.read_at))
    }
}

fn unix_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Reads the consumers repeatedly, and notices a handler's transaction that stays open from one reading to the next.
#[derive(Default)]
pub struct Watcher {
    /// For each consumer, when each open transaction in its database was first seen.
    attempts: HashMap<String, HashMap<String, Instant>>,
    /// The open connections, by the name of the first consumer that uses each.
    connections: HashMap<String, Admin>,
}

impl Watcher {
    /// Reads every consumer. No inbox can be read without the connection to the outbox.
    pub async fn read(&mut self, config: &Config, outbox: Result<&Admin, &Error>) -> Reading {
        let outbox = outbox.map_err(|error| error.description_and_fix().0);
        let records = match outbox {
            Ok(outbox) => consumers::recorded(outbox, &config.postgres.slot).await.ok(),
            Err(_) => None,
        };
        let (mut inboxes, queues) =
            join(self.read_inboxes(config, &outbox), Box::pin(read_queues(config))).await;
        let list = config.consumers.iter().zip(queues).map(|(consumer, queue)| {
            let name = consumer.name.clone();
            let inbox = match inboxes.remove(&name).unwrap_or(Ok(None)) {
                Ok(Some((figures, attempts))) => {
                    let longest = self.longest_attempt(&name, attempts, Instant::now());
                    Inbox::Readable(Figures {
                        longest_attempt_s: longest.map(|age| age.as_secs()),
                        ..figures
                    })
                }
                Ok(None) => Inbox::None,
                Err(error) => Inbox::Unreadable { error },
            };
            let record = records.iter().flatten().find(|record| record.description.name == name);
            let hold = record.and_then(|record| record.holds_back.clone());
            let holds_pruning = records.is_some().then_some(hold.is_some());
            Watched { name, inbox, queue, holds_pruning, hold, problems: Vec::new(), next: None }.judged()
        });
        Reading { read_at: unix_s(), list: list.collect() }
    }

    /// Returns the result for each consumer that has an inbox, by its name.
    async fn read_inboxes(
        &mut self,
        config: &Config,
        outbox: &Result<&Admin, String>,
    ) -> HashMap<String, Result<Option<Found>, String>> {
        let (beside, others): (Vec<&Consumer>, Vec<&Consumer>) =
            config.consumers.iter().filter(|it| it.has_inbox()).partition(|it| is_beside_outbox(it));
        let groups = others.chunks(1).chain([beside.as_slice()]).filter(|group| !group.is_empty());
        let reads = groups.map(|group| {
            let key = group[0].name.clone();
            let mut kept = self.connections.remove(&key);
            async move {
                let mut results = Vec::new();
                for consumer in group {
                    let read = async {
                        let read = Box::pin(read_inbox(config, consumer, outbox.clone()?, &mut kept));
                        read.await.map_err(|error| error.description_and_fix().0)
                    };
                    let late = || Err(format!("read the inbox: no answer within {} s", DEADLINE.as_secs()));
                    results.push((
                        consumer.name.clone(),
                        timeout(DEADLINE, read).await.unwrap_or_else(|_| late()),
                    ));
                }
                (kept.map(|kept| (key, kept)), results)
            }
        });
        let (kept, results): (Vec<_>, Vec<_>) = join_all(reads).await.into_iter().unzip();
        self.connections.extend(kept.into_iter().flatten());
        results.into_iter().flatten().collect()
    }

    /// Returns `None` for transactions that were open at the first reading, because they can have any age.
    fn longest_attempt(&mut self, consumer: &str, open: Vec<String>, now: Instant) -> Option<Duration> {
        let earlier = self.attempts.remove(consumer);
        let first_seen = |id: &String| earlier.as_ref().and_then(|seen| seen.get(id).copied()).unwrap_or(now);
        let seen: HashMap<_, _> = open.into_iter().map(|id| (id.clone(), first_seen(&id))).collect();
        let longest = seen.values().min().map_or(Some(Duration::ZERO), |since| earlier.map(|_| now - *since));
        self.attempts.insert(consumer.to_owned(), seen);
        longest
    }
}

/// Reads on the kept connection, or else on a new one. A connection is kept only after a success.
async fn read_inbox(
    config: &Config,
    consumer: &Consumer,
    outbox: &Admin,
    kept: &mut Option<Admin>,
) -> Result<Option<Found>, Error> {
    if let Some(inbox) = kept.take()
        && let Ok(found) = figures::read(&inbox, &consumer.name).await
    {
        *kept = Some(inbox);
        return Ok(Some(found));
    }
    // The caller's connection serves all consumers, so it must not wait for one inbox.
    let outbox =
        if is_beside_outbox(consumer) { Admin::connect(outbox.server()).await? } else { outbox.clone() };
    let Some(inbox) = connect_inbox(config, consumer, &outbox).await? else { return Ok(None) };
    let found = figures::read(&inbox, &consumer.name).await?;
    *kept = Some(inbox);
    Ok(Some(found))
}

fn is_beside_outbox(consumer: &Consumer) -> bool {
    matches!(consumer.inbox_server(), Ok(None))
}

/// Returns one element for each consumer.
async fn read_queues(config: &Config) -> Vec<Queue> {
    let queues: Vec<_> = config.consumers.iter().map(|it| (it.queue.as_str(), it.partitions)).collect();
    let read = async {
        let mut settings = build::publisher(config).ok()?;
        "postrider watch".clone_into(&mut settings.connection_name);
        ready_messages(&settings, &queues).await.ok()
    };
    let Ok(Some(lengths)) = timeout(2 * DEADLINE, read).await else {
        return vec![Queue::Unknown; queues.len()];
    };
    let queue = |length| match length {
        Ok(Some(messages)) => Queue::Counted { messages },
        Ok(None) => Queue::Missing,
        Err(_) => Queue::Unknown,
    };
    lengths.into_iter().map(queue).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_ages_only_while_the_same_transaction_stays_open() {
        let (mut watcher, start) = (Watcher::default(), Instant::now());
        for (at_s, open, expected) in [
            (0, "a", None),
            (60, "a b", Some(60)),
            (120, "a b", Some(120)),
            (180, "b c", Some(120)),
            (240, "", Some(0)),
        ] {
            let open = open.split_whitespace().map(str::to_owned).collect();
            let longest = watcher.longest_attempt("billing", open, start + Duration::from_secs(at_s));
            assert_eq!(longest.map(|age| age.as_secs()), expected, "after {at_s} s");
        }
    }
}
