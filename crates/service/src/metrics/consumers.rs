//! The metrics of the described consumers.
//!
//! They are registered anew for each scrape, so a series disappears as soon as its value is unknown or the relay is no longer
//! active. Those that begin with `postrider_inbox_` have the names that `inbox.queries.yml` gives them.

use metrics::with_local_recorder;
use metrics_exporter_prometheus::PrometheusBuilder;
use postrider_lookup::watch::{Figures, Inbox, Queue, Watched};

use super::float;

/// A gauge's name, its help text, and its value if that is known.
type Gauge<T> = (&'static str, &'static str, fn(&T) -> Option<u64>);

const OF_CONSUMER: [Gauge<Watched>; 3] = [
    (
        "postrider_consumer_inbox_readable",
        "1 if the relay can read the consumer's inbox, and otherwise 0.",
        |it| match it.inbox {
            Inbox::None => None,
            Inbox::Unreadable { .. } => Some(0),
            Inbox::Readable(_) => Some(1),
        },
    ),
    (
        "postrider_consumer_queue_messages",
        "Messages in the consumer's queue that it has not received yet.",
        |it| {
            if let Queue::Counted { messages } = it.queue { Some(messages) } else { None }
        },
    ),
    (
        "postrider_consumer_holds_pruning",
        "1 if the consumer held back the last attempt to prune, and otherwise 0.",
        |it| it.holds_pruning.map(u64::from),
    ),
];

const FAILED: &str = "postrider_inbox_open_messages";

const OF_INBOX: [Gauge<Figures>; 10] = [
    ("postrider_consumer_last_handled_seconds", "Time since the consumer last handled a message.", |it| {
        it.last_handled_s
    }),
    ("postrider_inbox_deferred_messages", "Deferred messages in any state.", |it| it.deferred.known()),
    ("postrider_inbox_deferred_bytes", "The size of the deferred messages.", |it| Some(it.deferred_bytes)),
    ("postrider_inbox_deferred_limit_messages", "How many messages the consumer may defer.", |it| {
        Some(it.limit?.messages)
    }),
    ("postrider_inbox_deferred_limit_bytes", "How many bytes the consumer may defer.", |it| {
        Some(it.limit?.bytes)
    }),
    ("postrider_inbox_deferred_stopped_messages", "Deferred messages that wait for an operator.", |it| {
        it.stopped.known()
    }),
    ("postrider_inbox_deferred_overdue_seconds", "Time since the earliest retry fell due.", |it| {
        it.overdue_s
    }),
    ("postrider_inbox_deferred_oldest_seconds", "Time since the oldest deferred message was stored.", |it| {
        it.oldest_s
    }),
    (
        "postrider_inbox_longest_attempt_seconds",
        "The age of the oldest open transaction of a handler.",
        |it| it.longest_attempt_s,
    ),
    (FAILED, "Messages that are not completed.", |it| it.failed.known()),
];

/// Renders the series in the Prometheus text format.
pub(crate) fn render(slot: &str, consumers: &[Watched]) -> String {
    let recorder = PrometheusBuilder::new().add_global_label("slot", slot).build_recorder();
    let set =
        |name: &'static str, help: &'static str, labels: &[(&'static str, String)], value: Option<u64>| {
            let Some(value) = value else { return };
            with_local_recorder(&recorder, || {
                metrics::describe_gauge!(name, help);
                metrics::gauge!(name, labels).set(float(value));
            });
        };
    for consumer in consumers {
        let name = ("consumer", consumer.name.clone());
        for (metric, help, value) in OF_CONSUMER {
            set(metric, help, std::slice::from_ref(&name), value(consumer));
        }
        let Inbox::Readable(figures) = &consumer.inbox else { continue };
        for (metric, help, value) in OF_INBOX {
            let mut labels = vec![name.clone(), ("inbox", figures.database.clone())];
            labels.extend((metric == FAILED).then(|| ("status", "failed".to_owned())));
            set(metric, help, &labels, value(figures));
        }
    }
    recorder.handle().render()
}

/// The names of these metrics.
pub fn names() -> impl Iterator<Item = &'static str> {
    OF_CONSUMER.iter().map(|gauge| gauge.0).chain(OF_INBOX.iter().map(|gauge| gauge.0))
}
