//! Collects what [`must_resign`] needs to know about the other consumers of a queue.
//!
//! RabbitMQ does not count the standbys of a quorum queue, so a count of 1 shows that a loop is the last only if
//! the broker has counted a second, temporary consumer of that loop.

use std::time::Duration;

use tokio::time::Instant;

use crate::consumer::deadlines::judge::{Peers, is_overdue, must_resign};

/// The pause before the consumers are counted is random, so that loops with the same outage leave one after another.
const SPREAD: Duration = Duration::from_secs(2);

/// The status of a loop that has given up its subscription.
pub(crate) const LEFT: &str = "the queue is left to other consumers";

#[derive(Debug)]
pub(crate) struct Handover {
    deadline: Duration,
    partitions: bool,
    joined_at: Option<Instant>,
    redelivered_at: Option<Instant>,
    count_at: Option<Instant>,
    /// The last count of the other consumers in this outage.
    others: Option<u32>,
}

impl Handover {
    pub(crate) fn new(deadline: Duration, partitions: bool) -> Self {
        Self { deadline, partitions, joined_at: None, redelivered_at: None, count_at: None, others: None }
    }

    /// Notes that this loop or another subscribes.
    pub(crate) fn note_joined(&mut self) {
        self.joined_at = Some(Instant::now());
    }

    pub(crate) fn note_redelivery(&mut self) {
        self.redelivered_at = Some(Instant::now());
    }

    /// Whether the caller should ask for the number of consumers, and pass it to [`Self::must_resign`].
    pub(crate) fn is_time_to_count(&mut self, unable: Duration, holds: bool) -> bool {
        if !is_overdue(unable, self.deadline, holds) {
            (self.count_at, self.others) = (None, None);
            return false;
        }
        let now = Instant::now();
        now >= *self.count_at.get_or_insert_with(|| now + SPREAD.mul_f64(fastrand::f64()))
    }

    /// Takes the number of all consumers, or `None` if the broker does not tell. `counts_all` is whether that number is
    /// known to include standbys.
    pub(crate) fn must_resign(
        &mut self,
        unable: Duration,
        holds: bool,
        consumers: Option<u32>,
        counts_all: bool,
    ) -> bool {
        self.count_at = None;
        // A quorum queue reports no consumer if its leader is slow.
        if consumers == Some(0) {
            return false;
        }
        let others = consumers.map(|count| count - 1);
        if others.zip(self.others).is_some_and(|(now, earlier)| now > earlier) {
            self.note_joined();
        }
        self.others = others;
        let since = |time: Option<Instant>| time.map_or(Duration::MAX, |time| time.elapsed());
        let peers = Peers {
            joined_ago: since(self.joined_at),
            redelivered_ago: since(self.redelivered_at),
            partitions: self.partitions,
            alone: counts_all && others == Some(0),
        };
        let resigns = must_resign(unable, self.deadline, holds, peers);
        if resigns {
            // The loop may return at once, if the queue has no other consumer.
            self.note_joined();
        }
        resigns
    }
}
