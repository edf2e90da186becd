//! What `postrider init` and `postrider slot` tell while they work.

use std::fmt;
use std::time::Duration;

/// What is told on the way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// An object is in place.
    Object {
        /// What it is, such as `table postrider.outbox`.
        object: String,
        /// It was missing.
        created: bool,
    },
    /// Creating the slot waits for these transactions; told about once a second.
    Waiting {
        /// For how long.
        waited: Duration,
        /// Who holds them.
        blockers: Vec<Blocker>,
    },
}

/// A transaction that the creation of a slot waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// Its process; 0 for a prepared transaction.
    pub pid: i32,
    /// Its role, where we may see it.
    pub user: Option<String>,
    /// Its `application_name`, where we may see it.
    pub application: Option<String>,
    /// How long it has been open, where we may see it.
    pub open_for: Option<Duration>,
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.pid == 0 {
            return f.write_str("a prepared transaction (see pg_prepared_xacts)");
        }
        write!(f, "pid {}", self.pid)?;
        let words = [
            self.user.as_ref().map(|user| format!("role {user}")),
            self.application.clone(),
            self.open_for.map(|open| format!("open for {} s", open.as_secs())),
        ];
        let words: Vec<String> = words.into_iter().flatten().collect();
        if words.is_empty() { Ok(()) } else { write!(f, " ({})", words.join(", ")) }
    }
}
