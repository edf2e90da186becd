//! Publishes the history in windows. As in the relay, an aggregate's next event waits for the confirm of the previous one, so a
//! full queue cannot change their order.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use postrider_rabbitmq::{Event, Publisher, Settings, State};
use postrider_relay::{AggregateKey, Message, PublishResult, Verdict, Window, WindowEnd, WindowId};
use tokio::time::{sleep, timeout};

/// The backlog is refilled while it is below both limits.
const BACKLOG_MESSAGES: usize = 2000;
const BACKLOG_BYTES: usize = 4 << 20;

/// The wait before messages are repeated that a full queue has rejected.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// A message, and the aggregate of its event.
pub(super) type Entry = (Option<AggregateKey>, Message);

/// The messages that have been built but not published, in order.
#[derive(Default)]
pub(super) struct Backlog {
    messages: VecDeque<Entry>,
    bytes: usize,
}

impl Backlog {
    pub(super) fn push(&mut self, aggregate: Option<AggregateKey>, message: Message) {
        self.bytes += size(&message);
        self.messages.push_back((aggregate, message));
    }

    pub(super) fn take_all(&mut self) -> Vec<Entry> {
        std::mem::take(self).messages.into()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.messages.len() < BACKLOG_MESSAGES && self.bytes < BACKLOG_BYTES
    }
}

fn size(message: &Message) -> usize {
    message.body().len() + message.header_table().len()
}

pub(super) struct Sender {
    publisher: Publisher,
    windows: u64,
    /// The value of `rabbitmq.events_per_key`.
    events_per_key: usize,
    /// How long the broker may accept nothing.
    patience: Duration,
}

impl Sender {
    pub(super) async fn connect(
        settings: &Settings,
        events_per_key: usize,
        patience: Duration,
    ) -> anyhow::Result<Self> {
        let settings = Settings { lanes: 1, declare: false, ..settings.clone() };
        let mut endpoints = settings.endpoints.len();
        let mut sender = Self { publisher: Publisher::start(settings), windows: 0, events_per_key, patience };
        loop {
            match sender.next_event().await? {
                Event::State(State::Ready { .. }) => return Ok(sender),
                Event::State(State::Down(outage)) if endpoints == 1 => return Err(outage.into()),
                Event::State(State::Down(_)) => endpoints -= 1,
                _ => {}
            }
        }
    }

    /// Removes the first messages of each aggregate from the backlog.
    pub(super) fn take_window(&self, backlog: &mut Backlog) -> Vec<Message> {
        let (mut window, mut taken) = (Vec::new(), HashMap::new());
        for (aggregate, message) in std::mem::take(&mut backlog.messages) {
            let count = taken.entry(aggregate.clone()).or_insert(0);
            *count += 1;
            if *count > self.events_per_key {
                backlog.messages.push_back((aggregate, message));
            } else {
                backlog.bytes -= size(&message);
                window.push(message);
            }
        }
        window
    }

    /// Returns when the broker has confirmed all of these messages.
    pub(super) async fn publish(&mut self, mut messages: Vec<Message>) -> anyhow::Result<()> {
        let mut last_confirm = Instant::now();
        while !messages.is_empty() {
            self.windows += 1;
            self.publisher.publish(Window {
                id: WindowId(self.windows),
                messages: messages.clone(),
                predecessor: None,
            });
            let verdicts = self.verdicts().await?;
            if verdicts.iter().any(|verdict| matches!(verdict, Verdict::Returned { .. })) {
                bail!("publish the history: the queue has been deleted");
            }
            if verdicts.contains(&Verdict::Confirmed) {
                last_confirm = Instant::now();
            } else if last_confirm.elapsed() >= self.patience {
                bail!(
                    "publish the history: the queue rejects it. Raise its length limit, or let the consumer run"
                );
            }
            let mut verdicts = verdicts.into_iter();
            messages.retain(|_| verdicts.next() != Some(Verdict::Confirmed));
            if !messages.is_empty() {
                sleep(RETRY_AFTER).await;
            }
        }
        Ok(())
    }

    /// Waits until every message of the window has an answer.
    async fn verdicts(&mut self) -> anyhow::Result<Vec<Verdict>> {
        loop {
            match self.next_event().await? {
                Event::Answer(PublishResult { end, verdicts, .. }) => match end {
                    WindowEnd::Complete => return Ok(verdicts),
                    WindowEnd::Stalled => {}
                    WindowEnd::Overdue => bail!("publish the history: RabbitMQ has not confirmed it in time"),
                    WindowEnd::Disconnected => {
                        bail!("publish the history: the connection to RabbitMQ was lost")
                    }
                    WindowEnd::ChannelClosed { code, text } | WindowEnd::ConnectionClosed { code, text } => {
                        bail!("publish the history: RabbitMQ has answered {code} {text}");
                    }
                },
                Event::State(State::Down(outage)) => return Err(outage.into()),
                Event::State(_) => {}
            }
        }
    }

    async fn next_event(&mut self) -> anyhow::Result<Event> {
        let event = timeout(self.patience, self.publisher.next()).await;
        event.map_err(|_| {
            anyhow!("publish the history: RabbitMQ does not answer. Check it for a memory or disk alarm")
        })
    }

    pub(super) async fn close(self) {
        self.publisher.close(Duration::from_secs(1)).await;
    }
}
