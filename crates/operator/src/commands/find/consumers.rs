//! Follows events into the described consumers whose bindings match them.

use std::collections::HashMap;

use postrider_config::{Config, Consumer, build};
use postrider_lookup::consumers::{Described, described, selects};
use postrider_lookup::inbox::InboxLookup;
use postrider_lookup::routes::Route;
use postrider_lookup::states::{AtConsumer, Event, Stage, State};
use postrider_postgres::Admin;
use postrider_postgres::consumers::recorded;
use postrider_rabbitmq::{QueueLength, queue_length};
use postrider_relay::ShellCommand;
use postrider_terminal::table::count;
use postrider_terminal::{notice, suggest};

use crate::inboxes::consumer::{ConsumerInbox, Progress};
use crate::inboxes::described;

type Answer = (Stage, String, Option<String>);

/// What one consumer's inbox and queue have revealed.
struct Evidence {
    source: String,
    progress: HashMap<String, Progress>,
    /// The queue, or why it is unknown. It is read only if the inbox lacks a delivered event.
    queue: Result<QueueLength, String>,
    /// The time before which the inbox's records may have been pruned, in microseconds since the Unix epoch.
    pruned_before_us: Option<i64>,
}

/// Adds each consumer's answer to the events. A consumer that cannot be asked is reported as unknown.
pub(super) async fn follow(admin: &Admin, config: &Config, events: &mut [Event]) {
    let consumers = match described(admin, config).await {
        Ok(consumers) => consumers,
        Err(error) => {
            notice(&format!("the consumers were not asked: {error}"));
            return add_unasked(admin, config, events).await;
        }
    };
    for described in &consumers {
        let consumer = described.consumer;
        let messages: Vec<_> =
            events.iter().filter_map(|event| Some((event, message_of(event, described, config)?))).collect();
        if messages.is_empty() {
            continue;
        }
        let evidence = Box::pin(Evidence::read(admin, config, described, &messages)).await;
        for event in &mut *events {
            let Some(route) = message_of(event, described, config) else { continue };
            let answer = match &evidence {
                Ok(Some(evidence)) => {
                    let is_owed = described.owes(config, &route.exchange, &route.routing_key, event.time_us);
                    evidence.answer(event, route, consumer, is_owed)
                }
                _ if !may_have_arrived(event) => None,
                Ok(None) => Some((Stage::Unknown, "it has no inbox to ask".to_owned(), None)),
                Err(error) => Some((Stage::Unknown, format!("its inbox could not be read: {error:#}"), None)),
            };
            let name = consumer.name.clone();
            event.consumers.extend(answer.map(|(state, detail, next_step)| AtConsumer {
                name,
                state,
                detail,
                next_step,
            }));
        }
    }
}

/// Adds the consumers that the database records, because any of them may be failing on an event.
async fn add_unasked(admin: &Admin, config: &Config, events: &mut [Event]) {
    for record in recorded(admin, &config.postgres.slot).await.unwrap_or_default() {
        for event in events.iter_mut().filter(|event| may_have_arrived(event)) {
            event.consumers.push(AtConsumer {
                name: record.description.name.clone(),
                state: Stage::Unknown,
                detail: "the configuration does not describe every consumer".to_owned(),
                next_step: Some("give --config with the relay's own file".to_owned()),
            });
        }
    }
}

/// The first of the event's messages that a pattern selects, unless that pattern was removed before the event.
fn message_of<'a>(event: &'a Event, described: &Described<'_>, config: &Config) -> Option<&'a Route> {
    let is_received = |route: &&Route| {
        let mut patterns =
            described.patterns.iter().filter(|owed| owed.is_open() || owed.includes(event.time_us));
        patterns.any(|owed| selects(config, owed, &route.exchange, &route.routing_key))
    };
    event.routes.iter().find(is_received).filter(|_| !event.replay)
}

fn message_id<'a>(event: &'a Event, route: &'a Route) -> Option<&'a str> {
    // An event has no id if the relay generates one.
    event.message_id.as_deref().map(|id| route.message_id.as_deref().unwrap_or(id))
}

fn may_have_arrived(event: &Event) -> bool {
    matches!(event.state, State::Delivered | State::Unknown)
}

impl Evidence {
    /// Returns `None` if the consumer has no inbox.
    async fn read(
        outbox: &Admin,
        config: &Config,
        described: &Described<'_>,
        messages: &[(&Event, &Route)],
    ) -> anyhow::Result<Option<Self>> {
        let Some(inbox) = described::open(config, described, outbox).await? else { return Ok(None) };
        let ids: Vec<_> = messages.iter().filter_map(|(event, route)| message_id(event, route)).collect();
        let mut progress = inbox.progress(&ids).await?;
        let is_lacking = |(event, route): &(&Event, &Route)| {
            may_have_arrived(event) && message_id(event, route).is_some_and(|id| !progress.contains_key(id))
        };
        let (mut queue, mut pruned_before_us) = (Ok(QueueLength::default()), None);
        if messages.iter().any(is_lacking) {
            queue = read_queue(config, &described.consumer.queue).await;
            // A message may have left the queue since the first look.
            progress = inbox.progress(&ids).await?;
            pruned_before_us = pruned_before(&inbox).await?;
        }
        Ok(Some(Self { source: inbox.source, progress, queue, pruned_before_us }))
    }

    fn answer(&self, event: &Event, route: &Route, consumer: &Consumer, is_owed: bool) -> Option<Answer> {
        let id = message_id(event, route);
        match id.and_then(|id| self.progress.get(id)) {
            Some(progress) => Some(self.of_record(progress, &consumer.name)),
            None if !may_have_arrived(event) => None,
            None if id.is_none() => Some((Stage::Unknown, "its message id is generated".to_owned(), None)),
            None if !is_owed => {
                Some((Stage::Missing, "it is older than the consumer's binding".to_owned(), None))
            }
            None => Some(self.without_record(event, route, consumer)),
        }
    }

    /// None of these cases needs a replay, because the consumer has the message.
    fn of_record(&self, progress: &Progress, consumer: &str) -> Answer {
        let Progress { failed_id, attempts, .. } = progress;
        let retry = suggest::inbox_retry(consumer, failed_id, &self.source);
        let cause =
            [&progress.reason, &progress.error].into_iter().flatten().cloned().collect::<Vec<_>>().join(": ");
        let cause = if cause.is_empty() { cause } else { format!(" ({cause})") };
        let attempts = count((*attempts).try_into().unwrap_or_default(), "failed attempt");
        let repair = Some(match progress.reason.as_deref() {
            Some("early") => format!(
                "find the aggregate's earlier event that it lacks; once that has arrived, run: {retry}"
            ),
            _ => format!("fix the cause; then run: {retry}"),
        });
        if let Some(number) = progress.mismatch {
            let show = ShellCommand::new("postrider inbox show")
                .option("--consumer", consumer)
                .number("--number", number);
            let detail = "it has received this id with two different bodies, and has stopped the second";
            return (Stage::Stopped, detail.to_owned(), Some(show.flags("--payload").to_string()));
        }
        match progress.status.as_str() {
            "completed" if progress.is_discarded => {
                (Stage::Discarded, "an operator has discarded it".to_owned(), None)
            }
            "completed" => (Stage::Handled, String::new(), None),
            "stopped" => {
                (Stage::Stopped, format!("it waits for an operator after {attempts}{cause}"), repair)
            }
            "blocked" => (Stage::Deferred, format!("it waits behind {failed_id}{cause}"), repair),
            "retrying" if progress.reason.is_none() => (Stage::Deferred, "it is tried next".to_owned(), None),
            "retrying" => (Stage::Deferred, format!("it is retried after {attempts}{cause}"), repair),
            "failed" => {
                let step =
                    "fix the cause; if the message has been parked, send it back with postrider parked retry";
                (Stage::Failed, format!("it has had {attempts}{cause}"), Some(step.to_owned()))
            }
            _ => (Stage::Queued, "an attempt has begun".to_owned(), None),
        }
    }

    fn without_record(&self, event: &Event, route: &Route, consumer: &Consumer) -> Answer {
        let is_before =
            |limit_us: Option<i64>| event.time_us.zip(limit_us).is_some_and(|(us, limit_us)| us < limit_us);
        let queue = match &self.queue {
            Ok(queue) => queue,
            Err(why) => {
                return (
                    Stage::Unknown,
                    format!("its inbox has no record of it, and {why}"),
                    Some("postrider doctor".to_owned()),
                );
            }
        };
        // Only the management API counts the messages that a consumer has not acknowledged yet.
        let (own, bound) = (consumer.queues(), route.queues.iter().flatten());
        let held: u64 =
            bound.filter(|queue| own.contains(&queue.name)).filter_map(|queue| queue.messages).sum();
        if let waiting @ 1.. = queue.messages.max(held) {
            let detail =
                format!("its inbox has no record of it yet, and its queue has {}", count(waiting, "message"));
            return (
                Stage::Queued,
                detail,
                Some("if this lasts, check that the consumer is running and see its log".to_owned()),
            );
        }
        if queue.parked > 0 {
            let detail = format!(
                "its inbox has no record of it, and its parking queue has {}",
                count(queue.parked, "message")
            );
            return (Stage::Unknown, detail, Some("look for it with postrider parked list".to_owned()));
        }
        if is_before(self.pruned_before_us) {
            return (
                Stage::Unknown,
                "its inbox has no record of it, but may have been pruned".to_owned(),
                None,
            );
        }
        let replay = event.id.as_deref().filter(|id| event.in_outbox && !id.is_empty()).map(|id| {
            let replay = suggest::replay(id).option("--queue", &consumer.queue);
            format!("unless the consumer's log shows that it is still trying this message, run: {replay}")
        });
        (
            Stage::Missing,
            "its inbox has no record of it, and no message is ready in its queue".to_owned(),
            replay,
        )
    }
}

async fn read_queue(config: &Config, queue: &str) -> Result<QueueLength, String> {
    let length = async {
        let mut settings = build::publisher(config)?;
        "postrider find".clone_into(&mut settings.connection_name);
        anyhow::Ok(Box::pin(queue_length(&settings, queue)).await?)
    };
    match length.await {
        Ok(length) => length.ok_or_else(|| format!("the queue {queue:?} does not exist")),
        Err(error) => Err(format!("its queue is unknown: failed to {error:#}")),
    }
}

/// Pruning deletes the oldest rows first, and spares the duplicate window.
async fn pruned_before(inbox: &ConsumerInbox) -> anyhow::Result<Option<i64>> {
    let retained = InboxLookup::open(&inbox.admin, &inbox.consumer, Vec::new()).await?.retained().await?;
    Ok(retained.map(|retained| retained.oldest_us.min(retained.window_from_us)))
}
