//! The part of a preview or report that concerns the events that a relay has not read.

use postrider_postgres::Error;
use postrider_terminal::notice;
use serde::Serialize;

use super::unread::Unread;

/// Keys that extend a command's JSON output. They are omitted if there is nothing to report.
#[derive(Clone, Copy, Default, Serialize)]
pub(crate) struct UnreadJson {
    /// The affected events that the relay has neither stored nor acknowledged.
    #[serde(rename = "unread", skip_serializing_if = "is_default")]
    pub(crate) events: u64,
    /// Whether the command may affect further events that could not be counted.
    #[serde(skip_serializing_if = "is_default")]
    may_be_more: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl UnreadJson {
    /// Takes the result of a search, and prints why its count may be wrong. A failed search does not stop a command.
    pub(crate) fn with_notices(search: Result<Unread, Error>) -> Self {
        let Unread { events, may_be_more, has_gap } = match search {
            Ok(unread) => unread,
            Err(error) => {
                notice(&format!("there may be more affected events, which the relay has not read: {error}"));
                return Self { events: 0, may_be_more: true };
            }
        };
        if may_be_more {
            notice(
                "a relay is stopped or behind, so there may be more affected events: those that it has not read can be \
                 counted only if they have an outbox row",
            );
        }
        if has_gap && events > 0 {
            notice(
                "a relay has a gap, so the count includes events that it may have sent or missed since the gap began",
            );
        }
        Self { events, may_be_more }
    }
}
