//! How the relay reads events, and the backlog of the polling source.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The source that the database records for this relay.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Source {
    /// The replication stream.
    #[default]
    Wal,
    /// The backlog is unknown on a standby and during an outage.
    Polling(Option<Pending>),
}

/// Captured events that the relay has not acknowledged yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pending {
    pub(crate) events: u64,
    /// The age of the oldest one by the database's clock, or 0 if there is none.
    pub(crate) oldest_seconds: f64,
}

impl Source {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Source::Wal => "wal",
            Source::Polling(_) => "polling",
        }
    }

    pub(crate) fn pending(self) -> Option<Pending> {
        match self {
            Source::Wal => None,
            Source::Polling(pending) => pending,
        }
    }
}

impl Pending {
    /// The age of the oldest event. It is zero if the database's clock was set back.
    pub(crate) fn oldest(self) -> Duration {
        Duration::try_from_secs_f64(self.oldest_seconds).unwrap_or_default()
    }
}
