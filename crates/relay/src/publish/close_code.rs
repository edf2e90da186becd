//! Decides what is at fault when the broker closes a channel or the connection during publishing.

/// What a close code says about the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseCause {
    /// One message is unacceptable. It is isolated and quarantined.
    Message,
    /// The exchange or routing key is unusable for now. Its events are retried like unrouted ones.
    Route,
    /// The messages are not involved. The publisher reconnects, and no event uses an attempt.
    Connection,
    /// Either one message or the broker is at fault. A message is blamed only if others are being confirmed.
    MessageOrBroker,
}

impl CloseCause {
    /// Classifies an AMQP 0-9-1 reply code.
    pub fn of(code: u16) -> Self {
        match code {
            // CONTENT_TOO_LARGE, NO_CONSUMERS, RESOURCE_LOCKED, PRECONDITION_FAILED, FRAME_ERROR, SYNTAX_ERROR,
            // COMMAND_INVALID, UNEXPECTED_FRAME
            311 | 313 | 405 | 406 | 501 | 502 | 503 | 505 => Self::Message,
            // NO_ROUTE, ACCESS_REFUSED, NOT_FOUND
            312 | 403 | 404 => Self::Route,
            // A normal close, CONNECTION_FORCED, INVALID_PATH, CHANNEL_ERROR, NOT_ALLOWED
            200 | 320 | 402 | 504 | 530 => Self::Connection,
            // RESOURCE_ERROR (506), NOT_IMPLEMENTED (540), INTERNAL_ERROR (541) and unknown codes
            _ => Self::MessageOrBroker,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_message_is_suspected_when_an_operator_or_a_shutdown_closes_the_connection() {
        assert_eq!([200, 320].map(CloseCause::of), [CloseCause::Connection; 2]);
    }
}
