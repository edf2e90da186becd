//! What the page says in words: states, reasons, and figures as people read them.

use std::time::Duration;

use postrider_relay::Reason;

use crate::http::health::NotReady;

/// How a state is marked: by a shape, a colour and its words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    /// Events flow.
    Good,
    /// They do not, and that is as it should be.
    Idle,
    /// They do not, and somebody should look.
    Bad,
}

/// What the relay does now: a mark, a heading, and a sentence with the way out where there is one.
pub(super) fn state(ready: Result<(), NotReady>) -> (Mark, &'static str, &'static str) {
    let Err(reason) = ready else {
        return (Mark::Good, "Streaming", "Events go to RabbitMQ as they are committed in Postgres.");
    };
    match reason {
        NotReady::Starting => (Mark::Idle, "Starting", "It connects to Postgres and to RabbitMQ."),
        NotReady::Standby => (
            Mark::Idle,
            "Standing by",
            "Another relay reads the replication slot. This one takes over as soon as the slot is free.",
        ),
        NotReady::Draining => {
            (Mark::Idle, "Stopping", "Reading has stopped, and the last confirms are awaited.")
        }
        NotReady::Postgres => (
            Mark::Bad,
            "Waiting for Postgres",
            "The relay reconnects by itself, and goes on where the replication slot stands.",
        ),
        NotReady::Broker => (
            Mark::Bad,
            "Waiting for RabbitMQ",
            "The relay reconnects by itself. Until then events wait in Postgres, in order.",
        ),
        NotReady::Blocked => (
            Mark::Bad,
            "Blocked by RabbitMQ",
            "An alarm of the broker is on, for memory or disk. Free that: events wait in Postgres, in order.",
        ),
        NotReady::Held => (
            Mark::Bad,
            "Holding",
            "Undeliverable events are kept back, and one is tried at a time. Mend what the warnings below name: the first \
             delivery resumes.",
        ),
        NotReady::Stalled => (
            Mark::Bad,
            "Stalled",
            "An event is outstanding for longer than http.stalled_after_ms. Look at the retries below, and at the limits \
             of its queue.",
        ),
        NotReady::Saturated => (
            Mark::Bad,
            "Saturated",
            "A limit is full of events that wait, so reading has stopped. Mend what they wait for, or raise limits.*.",
        ),
    }
}

/// The reason of this name.
pub(super) fn reason(name: &str) -> Option<Reason> {
    Reason::ALL.into_iter().find(|reason| reason.as_str() == name)
}

/// What a reason means.
pub(super) fn meaning(reason: Reason) -> &'static str {
    match reason {
        Reason::MissingColumn => "The row lacks a column that events need.",
        Reason::NullColumn => "A column that events need is NULL.",
        Reason::BadValue => "A column holds what no header or property can be made from.",
        Reason::BadHeader => "The row has a header that cannot be carried.",
        Reason::ShortString => "A routing key, an id or the like is longer than 255 bytes.",
        Reason::MessageTooLarge => "The payload is larger than rabbitmq.message_bytes_max.",
        Reason::HeaderTooLarge => "The headers are larger than the broker's frame_max.",
        Reason::Unrouted => "No queue is bound for the routing key.",
        Reason::Nacked => "The broker refuses it: a full queue, say.",
        Reason::ChannelClosed => "The broker closes the channel over it: no such exchange, say.",
        Reason::ConnectionClosed => "The broker closes the connection over it.",
        Reason::Unconfirmed => "The broker does not confirm it: a queue without a majority, say.",
        Reason::Follower => {
            "Nothing is wrong with it: it waits for an earlier event of its aggregate, and goes with it."
        }
        Reason::Scheduled => "Its row says that it is to be sent later: send it again when it is due.",
    }
}

/// A time as people say it, in its two largest units.
pub(super) fn duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0 if time.is_zero() => "0 s".to_owned(),
        0..10 => format!("{:.1} s", time.as_secs_f64()),
        10..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// A number with a comma before each three digits.
pub(super) fn number(number: u64) -> String {
    let digits = number.to_string();
    let groups: Vec<&str> =
        digits.as_bytes().rchunks(3).rev().map(|group| str::from_utf8(group).unwrap_or_default()).collect();
    groups.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_numbers_are_read_at_a_glance() {
        for (milliseconds, text) in [
            (0, "0 s"),
            (40, "0.0 s"),
            (9_940, "9.9 s"),
            (59_999, "59 s"),
            (61_000, "1 min 1 s"),
            (11_520_000, "3 h 12 min"),
            (90_000_000, "1 d 1 h"),
        ] {
            assert_eq!(duration(Duration::from_millis(milliseconds)), text);
        }
        for (count, text) in [(0, "0"), (999, "999"), (1000, "1,000"), (1_234_567, "1,234,567")] {
            assert_eq!(number(count), text);
        }
    }
}
