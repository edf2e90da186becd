//! Progress reports of `postrider init` and `postrider slot`.

use std::fmt;
use std::time::Duration;

/// One progress report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// An object now exists.
    Object {
        /// Its kind and name, such as `table postrider.outbox`.
        object: String,
        /// Whether this command created it.
        created: bool,
    },
    /// Slot creation is waiting for open transactions. Reported about once per second.
    Waiting {
        /// The time waited so far.
        waited: Duration,
        /// The open transactions.
        blockers: Vec<Blocker>,
    },
}

/// A transaction that the creation of a slot waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// Its process; 0 for a prepared transaction.
    pub pid: i32,
    /// Its role, if visible to the current role.
    pub user: Option<String>,
    /// Its `application_name`, if visible.
    pub application: Option<String>,
    /// How long it has been open, if visible.
    pub(crate) open_for: Option<Duration>,
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.pid == 0 {
            return f.write_str("a prepared transaction (see pg_prepared_xacts)");
        }
        write!(f, "pid {}", self.pid)?;
        let details = [
            self.user.as_ref().map(|user| format!("role {user}")),
            self.application.clone(),
            self.open_for.map(|open| format!("open for {} s", open.as_secs())),
        ];
        let details: Vec<String> = details.into_iter().flatten().collect();
        if details.is_empty() { Ok(()) } else { write!(f, " ({})", details.join(", ")) }
    }
}
