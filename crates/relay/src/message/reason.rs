//! The reasons why an event is not delivered. Logs, metrics and the quarantine use the same labels.

use std::fmt;

/// Why a message cannot be built, with a text for the log.
pub(crate) type MappingError = (Reason, String);

/// Remembers the first error of several steps that should all run.
#[derive(Debug, Default)]
pub(crate) struct FirstError(Option<MappingError>);

impl FirstError {
    /// Returns the value, or records the error and returns `None`.
    pub(crate) fn take<T>(&mut self, part: Result<Option<T>, MappingError>) -> Option<T> {
        part.unwrap_or_else(|error| {
            self.0.get_or_insert(error);
            None
        })
    }

    pub(crate) fn finish(self) -> Result<(), MappingError> {
        self.0.map_or(Ok(()), Err)
    }
}

/// Why an event is retried, held or quarantined. The labels from [`Reason::as_str`] are a public interface
/// and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// A required column is not in the table (or not in the publication's column list).
    MissingColumn,
    /// A required column is NULL.
    NullColumn,
    /// A column's value cannot be converted to its header or property.
    BadValue,
    /// The row's headers cannot be represented in AMQP.
    BadHeader,
    /// A short string (AMQP 0-9-1 section 4.2.5.3) would be over 255 bytes.
    ShortString,
    /// The body is over `rabbitmq.message_bytes_max`.
    MessageTooLarge,
    /// The header frame is over the negotiated `frame_max`.
    HeaderTooLarge,
    /// Returned: no queue is bound for its route.
    Unrouted,
    /// The broker rejected it (`basic.nack`).
    Nacked,
    /// Publishing the event makes the broker close the channel.
    ChannelClosed,
    /// Publishing the event makes the broker close the connection.
    ConnectionClosed,
    /// No confirm arrived within `rabbitmq.confirm_timeout_ms`.
    Unconfirmed,
    /// The event is valid, but an earlier event of its aggregate is parked.
    Follower,
    /// The row is scheduled for a later time (`outbox.due`).
    Scheduled,
}

impl Reason {
    /// Every reason, in declaration order.
    pub const ALL: [Reason; 14] = [
        Reason::MissingColumn,
        Reason::NullColumn,
        Reason::BadValue,
        Reason::BadHeader,
        Reason::ShortString,
        Reason::MessageTooLarge,
        Reason::HeaderTooLarge,
        Reason::Unrouted,
        Reason::Nacked,
        Reason::ChannelClosed,
        Reason::ConnectionClosed,
        Reason::Unconfirmed,
        Reason::Follower,
        Reason::Scheduled,
    ];

    /// The label used in logs, metrics and the quarantine table.
    pub fn as_str(self) -> &'static str {
        match self {
            Reason::MissingColumn => "missing_column",
            Reason::NullColumn => "null_column",
            Reason::BadValue => "bad_value",
            Reason::BadHeader => "bad_header",
            Reason::ShortString => "short_string",
            Reason::MessageTooLarge => "message_too_large",
            Reason::HeaderTooLarge => "header_too_large",
            Reason::Unrouted => "unrouted",
            Reason::Nacked => "nacked",
            Reason::ChannelClosed => "channel_closed",
            Reason::ConnectionClosed => "connection_closed",
            Reason::Unconfirmed => "unconfirmed",
            Reason::Follower => "follower",
            Reason::Scheduled => "scheduled",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_is_listed_with_a_unique_label() {
        // `Ord` follows the declaration, so a variant left out of ALL breaks the count below.
        assert!(Reason::ALL.is_sorted());
        assert_eq!(Reason::ALL.len(), Reason::Scheduled as usize + 1);
        let labels: std::collections::BTreeSet<_> = Reason::ALL.iter().map(|r| r.as_str()).collect();
        assert_eq!(labels.len(), Reason::ALL.len());
    }
}
