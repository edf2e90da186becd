//! Classifies and formats lapin's errors.

use lapin::ErrorKind;

/// Whether the error may have closed only its channel and left the connection usable.
pub(crate) fn is_channel_error(error: &lapin::Error) -> bool {
    let is_local = matches!(
        error.kind(),
        ErrorKind::InvalidChannelState(..) | ErrorKind::InvalidChannel(_) | ErrorKind::FutureCompleted
    );
    is_local || error.is_amqp_soft_error()
}

/// Returns the AMQP reply code if the error came from the broker.
pub(crate) fn reply_code(error: &lapin::Error) -> Option<u16> {
    match error.kind() {
        ErrorKind::ProtocolError(reply) => Some(reply.get_id()),
        _ => None,
    }
}

/// Formats a lapin error, as reply code and text if it came from the broker.
pub(crate) fn describe(error: &lapin::Error) -> String {
    match error.kind() {
        ErrorKind::ProtocolError(reply) => format!("{} {}", reply.get_id(), reply.get_message()),
        ErrorKind::IOError(error) => error.to_string(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use lapin::protocol::AMQPError;

    use super::*;

    fn broker_error(code: u16) -> lapin::Error {
        let error = AMQPError::from_id(code, "because".into());
        ErrorKind::ProtocolError(error.expect("a code of AMQP 0-9-1")).into()
    }

    #[test]
    fn soft_errors_close_only_the_channel() {
        for code in [311, 403, 404, 405, 406] {
            assert!(is_channel_error(&broker_error(code)), "{code}");
        }
        for error in [broker_error(320), broker_error(504), ErrorKind::MissingHeartbeatError.into()] {
            assert!(!is_channel_error(&error), "{error}");
        }
    }
}
