//! The status page's texts for states and reasons, and its number formats.

use std::time::Duration;

use postrider_relay::Reason;

use crate::health::NotReady;

/// Selects the icon and colour of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    /// Events are being delivered.
    Good,
    /// Delivery is paused for a normal reason.
    Idle,
    /// Some events need attention, while the others are being delivered.
    Warning,
    /// Delivery is interrupted and needs attention.
    Bad,
}

/// The severity, heading and explanation of a readiness state.
pub(super) fn state(ready: Result<(), NotReady>) -> (Severity, &'static str, &'static str) {
    let Err(reason) = ready else {
        return (Severity::Good, "Streaming", "Events go to RabbitMQ as they are committed in Postgres.");
    };
    match reason {
        NotReady::Starting => {
            (Severity::Idle, "Starting", "The relay is connecting to Postgres and RabbitMQ.")
        }
        NotReady::Standby => (
            Severity::Idle,
            "Standing by",
            "Another relay is active. This one takes over when that relay stops.",
        ),
        NotReady::Draining => (
            Severity::Idle,
            "Stopping",
            "The relay has stopped reading and is waiting for the last confirms.",
        ),
        NotReady::Postgres => (
            Severity::Bad,
            "Waiting for Postgres",
            "The relay reconnects automatically and resumes from its acknowledged position.",
        ),
        NotReady::Broker => (
            Severity::Bad,
            "Waiting for RabbitMQ",
            "The relay reconnects automatically. Until then events wait in Postgres, in order.",
        ),
        NotReady::Blocked => (
            Severity::Bad,
            "Blocked by RabbitMQ",
            "RabbitMQ has a memory or disk alarm. Until you clear it, events wait in Postgres, in order.",
        ),
        NotReady::Held => (
            Severity::Bad,
            "Holding",
            "Undeliverable events are kept in memory instead of being quarantined, and are retried one at a time.",
        ),
        NotReady::Stalled => (Severity::Bad, "Stalled", "Events have been waiting for too long."),
        NotReady::Saturated => (
            Severity::Bad,
            "Saturated",
            "Outstanding events fill the buffer, so no new events are read until there is room.",
        ),
    }
}

/// Parses the name of a reason.
pub(super) fn reason(name: &str) -> Option<Reason> {
    Reason::ALL.into_iter().find(|reason| reason.as_str() == name)
}

/// Explains a reason in one sentence.
pub(super) fn meaning(reason: Reason) -> &'static str {
    match reason {
        Reason::MissingColumn => "A required column is missing.",
        Reason::NullColumn => "A required column is NULL.",
        Reason::BadValue => "A column's value cannot be converted to a header or property.",
        Reason::BadHeader => "The row has a header that cannot be sent over AMQP.",
        Reason::ShortString => "The routing key, message id or another property is longer than 255 bytes.",
        Reason::MessageTooLarge => "The payload is larger than rabbitmq.message_bytes_max.",
        Reason::HeaderTooLarge => "The headers are larger than the broker's frame_max.",
        Reason::Unrouted => "No queue is bound for the routing key.",
        Reason::Nacked => "RabbitMQ rejected the event, usually because a queue is full.",
        Reason::ChannelClosed => {
            "RabbitMQ closed the channel, because of the exchange or because it refuses the message."
        }
        Reason::ConnectionClosed => "RabbitMQ closed the connection when the event was published.",
        Reason::Unconfirmed => {
            "RabbitMQ did not confirm the event. A quorum queue may have lost its majority."
        }
        Reason::Follower => {
            "The event is waiting for an earlier one of its aggregate and is retried with it."
        }
        Reason::Scheduled => "The event has a due time but could not be scheduled. A retry sends it at once.",
    }
}

/// Formats a duration in its two largest units.
pub(in crate::http) fn duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0 if time.is_zero() => "0 s".to_owned(),
        0 => format!("{} ms", time.as_millis()),
        1..10 => format!("{:.1} s", time.as_secs_f64()),
        10..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// Formats a rate, with one decimal if it is small.
pub(super) fn rate(rate: f64) -> String {
    if rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted() {
        for (milliseconds, text) in [
            (0, "0 s"),
            (40, "40 ms"),
            (9_940, "9.9 s"),
            (59_999, "59 s"),
            (61_000, "1 min 1 s"),
            (11_520_000, "3 h 12 min"),
            (90_000_000, "1 d 1 h"),
        ] {
            assert_eq!(duration(Duration::from_millis(milliseconds)), text);
        }
    }
}
