//! Recognises the closes that the publisher handles itself by reconnecting. The relay handles all others
//! according to their [`CloseCause`].

use std::time::Duration;

use postrider_relay::{CloseCause, WindowEnd};

/// A connection younger than this has just passed the login and the exchange check, so replacing it would not
/// help. This also ends any reconnect loop, which matters because reply texts quote names from outbox rows.
const FRESH: Duration = Duration::from_secs(1);

/// Returns the result for the windows in flight when the broker closes the connection.
pub(super) fn connection_end(code: u16, text: String) -> WindowEnd {
    match CloseCause::of(code) {
        CloseCause::Message | CloseCause::MessageOrBroker => WindowEnd::ConnectionClosed { code, text },
        CloseCause::Route | CloseCause::Connection => WindowEnd::Disconnected,
    }
}

/// Whether a `channel.close` reports a problem of the whole connection, which is `age` old.
pub(super) fn needs_new_connection(code: u16, text: &str, configured_exchange: &str, age: Duration) -> bool {
    age >= FRESH
        && match code {
            // The authorization backend failed instead of denying access, as it does when an OAuth token has expired.
            // RabbitMQ truncates long texts with "...", which can hide that part.
            403 => text.contains("', backend ") || text.ends_with("..."),
            // The handshake declares the configured exchange again, or waits for it.
            404 => text.starts_with(&format!("NOT_FOUND - no exchange '{configured_exchange}' in vhost")),
            _ => CloseCause::of(code) == CloseCause::Connection,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_are_suspected_only_for_codes_that_a_message_can_cause() {
        for code in [501, 502, 503, 505, 506, 540, 541] {
            assert_eq!(
                connection_end(code, String::new()),
                WindowEnd::ConnectionClosed { code, text: String::new() }
            );
        }
        for code in [200, 320, 402, 403, 504, 530] {
            assert_eq!(connection_end(code, String::new()), WindowEnd::Disconnected, "{code}");
        }
    }

    #[test]
    fn expired_credentials_and_the_configured_exchange_need_a_new_connection() {
        let denied = "ACCESS_REFUSED - write access to exchange 'x' in vhost '/' refused for user 'relay'";
        let expired = format!("{denied}, backend rabbit_auth_backend_oauth2 returned an error: expired");
        for (code, text, expected) in [
            (403, expired.as_str(), true),
            (403, denied, false),
            (404, "NOT_FOUND - no exchange 'events' in vhost '/'", true),
            (404, "NOT_FOUND - no exchange 'events.audit' in vhost '/'", false),
            (406, "PRECONDITION_FAILED - message size 9 is larger than configured max size 8", false),
        ] {
            assert_eq!(needs_new_connection(code, text, "events", FRESH), expected, "{text}");
            assert!(!needs_new_connection(code, text, "events", Duration::ZERO), "{text}");
        }
    }
}
