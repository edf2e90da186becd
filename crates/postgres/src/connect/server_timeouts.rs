//! The timeouts after which the server ends the session of a client that has vanished, and releases its locks.
//!
//! A host that loses power closes no connection. Which setting ends its session depends on what the session is doing:
//!
//! | The session | Setting |
//! | --- | --- |
//! | is idle in a transaction | `idle_in_transaction_session_timeout` |
//! | is idle with a session lock | `idle_session_timeout`; see [`LIMIT_IDLE_SESSION`] |
//! | runs a statement, or has received a part of one | `tcp_keepalives_*` and `client_connection_check_interval` |
//! | sends a result | `tcp_user_timeout` |
//! | streams the slot | `wal_sender_timeout` |
//!
//! Two rules follow for the rest of the crate. Code that waits with a session lock or in a transaction must start the
//! [heartbeat](super::heartbeat). Code must also read a result without pausing, because `tcp_user_timeout` ends a connection
//! whose receive buffer stays full. The slot's stream does pause, so it never gets that setting.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, PoisonError};

use serde::Deserialize;
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::error::mentions;

const IDLE_IN_TRANSACTION: &str = "idle_in_transaction_session_timeout";
const WAL_SENDER: &str = "wal_sender_timeout";
/// A server on Windows refuses this setting.
const CONNECTION_CHECK: &str = "client_connection_check_interval";

/// Long enough for several TCP retransmissions, and short enough for a takeover within 20 seconds.
const TIMEOUT_MS: u32 = 15_000;
/// A shorter idle timeout could expire between two heartbeats, or between two statements on a busy host.
const IDLE_MIN_MS: u32 = 5_000;
/// A command checks its connection more often than a relay, so that Ctrl-C stops its statement at once.
const COMMAND_CHECK_MS: u32 = 100;

/// The settings and their values, in the units of `pg_settings`. The keepalives add up to [`TIMEOUT_MS`].
const DEFAULTS: [(&str, u32); 7] = [
    (IDLE_IN_TRANSACTION, TIMEOUT_MS),
    (WAL_SENDER, TIMEOUT_MS),
    ("tcp_user_timeout", TIMEOUT_MS),
    ("tcp_keepalives_idle", 5),
    ("tcp_keepalives_interval", 2),
    ("tcp_keepalives_count", 5),
    (CONNECTION_CHECK, 1_000),
];

/// An SQL expression that applies the idle timeout outside transactions too. Evaluate it in the statement that takes a
/// session lock.
pub(crate) const LIMIT_IDLE_SESSION: &str =
    "set_config('idle_session_timeout', current_setting('idle_in_transaction_session_timeout'), false)";

/// The settings that the server at each address lacks. It logs every attempt to use one, so a process tries only once.
static UNSUPPORTED: Mutex<BTreeMap<String, Vec<&str>>> = Mutex::new(BTreeMap::new());

/// Whether a setting depends on the server's operating system.
fn is_optional(name: &str) -> bool {
    name == CONNECTION_CHECK || name.starts_with("tcp_")
}

/// The value with which a setting began the session.
#[derive(Clone, Copy, Default, Deserialize)]
struct Inherited {
    value: u32,
    /// The value comes from the connection string or the role, and not from the server or the database.
    is_explicit: bool,
}

/// The values for one session.
pub(crate) struct ServerTimeouts(Vec<(&'static str, u32)>);

impl ServerTimeouts {
    /// An SQL expression whose result [`Self::choose`] takes.
    pub(super) fn inherited_sql() -> String {
        format!(
            "(select pg_catalog.json_object_agg(name, pg_catalog.json_build_object('value', reset_val::integer,
                'is_explicit', source in ('client', 'user', 'database user')))::text
              from pg_catalog.pg_settings where name in ('{}'))",
            DEFAULTS.map(|(name, _)| name).join("', '")
        )
    }

    /// Chooses the values. An inherited one is kept if it is explicit, or stricter than the default.
    pub(super) fn choose(inherited: &str, is_command: bool) -> serde_json::Result<Self> {
        let inherited: HashMap<&str, Inherited> = serde_json::from_str(inherited)?;
        let values = DEFAULTS.map(|(name, default)| {
            let Inherited { value, is_explicit } = inherited.get(name).copied().unwrap_or_default();
            let chosen = match name {
                CONNECTION_CHECK if is_command => COMMAND_CHECK_MS,
                // The server's value is meant for the application's transactions.
                IDLE_IN_TRANSACTION if !is_explicit => default,
                IDLE_IN_TRANSACTION if value > 0 => value.max(IDLE_MIN_MS),
                _ if is_explicit || (1..default).contains(&value) => value,
                _ => default,
            };
            (name, chosen)
        });
        Ok(Self(values.into()))
    }

    /// Applies the values to a new session, and leaves out those that the server at `address` lacks. Through a pooler, this
    /// only finds out which those are.
    pub(super) async fn apply(
        &mut self,
        client: &Client,
        address: &str,
        pooled: bool,
    ) -> Result<(), tokio_postgres::Error> {
        let known = || UNSUPPORTED.lock().unwrap_or_else(PoisonError::into_inner);
        let mut unsupported = known().get(address).cloned().unwrap_or_default();
        let answer = loop {
            self.0.retain(|(name, _)| !unsupported.contains(name));
            let shown: Vec<_> = self
                .0
                .iter()
                .map(|(name, _)| format!("pg_catalog.current_setting('{name}') as {name}"))
                .collect();
            match client
                .simple_query(&format!("{}; select {}", self.statements(pooled), shown.join(", ")))
                .await
            {
                Ok(answer) => break answer,
                Err(error) => {
                    let refused = error
                        .as_db_error()
                        .and_then(|error| self.refused(error.code().code(), error.message()));
                    unsupported.push(refused.ok_or(error)?);
                }
            }
        };
        // The server accepts a socket option that it lacks, logs that, and shows the value 0.
        for message in &answer {
            if let SimpleQueryMessage::Row(row) = message {
                unsupported.extend(self.optional().filter(|name| row.get(*name) == Some("0")));
            }
        }
        self.0.retain(|(name, _)| !unsupported.contains(name));
        known().insert(address.to_owned(), unsupported);
        Ok(())
    }

    /// The settings that are turned on, and that a server may lack.
    fn optional(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().filter(|(name, value)| is_optional(name) && *value > 0).map(|(name, _)| *name)
    }

    /// The setting to leave out after an error. A lost connection, a lack of resources or a cancellation says nothing about
    /// the settings.
    fn refused(&self, sqlstate: &str, message: &str) -> Option<&'static str> {
        if ["08", "53", "57"].iter().any(|class| sqlstate.starts_with(class)) {
            return None;
        }
        let named = self.optional().find(|name| mentions(message, name));
        named.or_else(|| self.optional().find(|name| *name == CONNECTION_CHECK))
    }

    /// Statements that apply the values to the session or, if `is_local` is true, to the transaction.
    pub(crate) fn statements(&self, is_local: bool) -> String {
        let set = if is_local { "set local" } else { "set" };
        let statements: Vec<_> =
            self.0.iter().map(|(name, value)| format!("{set} {name} = {value}")).collect();
        statements.join("; ")
    }

    /// The startup options of a replication session.
    pub(super) fn for_replication(&self) -> String {
        let settings = self.0.iter().filter(|(name, _)| [WAL_SENDER, IDLE_IN_TRANSACTION].contains(name));
        settings.map(|(name, value)| format!("-c {name}={value}")).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_leaves_out_a_setting() {
        let timeouts = ServerTimeouts(DEFAULTS.into());
        for (sqlstate, message, expected) in [
            (
                "22023",
                "invalid value for parameter \"client_connection_check_interval\": 1000",
                Some(CONNECTION_CHECK),
            ),
            ("42704", "unbekannter Konfigurationsparameter »tcp_user_timeout«", Some("tcp_user_timeout")),
            ("0A000", "not supported", Some(CONNECTION_CHECK)),
            ("57014", "canceling statement due to user request", None),
        ] {
            assert_eq!(timeouts.refused(sqlstate, message), expected, "{message}");
        }
        assert_eq!(ServerTimeouts(vec![(WAL_SENDER, 1)]).refused("22023", WAL_SENDER), None);
    }

    #[test]
    fn an_explicit_value_wins_over_the_default() {
        for (name, value, is_explicit, expected) in [
            (WAL_SENDER, 600_000, false, 15_000),
            (WAL_SENDER, 0, false, 15_000),
            (WAL_SENDER, 3_000, false, 3_000),
            (WAL_SENDER, 600_000, true, 600_000),
            (WAL_SENDER, 0, true, 0),
            (IDLE_IN_TRANSACTION, 1, false, 15_000),
            (IDLE_IN_TRANSACTION, 1, true, 5_000),
            (IDLE_IN_TRANSACTION, 90_000, true, 90_000),
            (IDLE_IN_TRANSACTION, 0, true, 0),
        ] {
            let inherited =
                serde_json::json!({name: {"value": value, "is_explicit": is_explicit}}).to_string();
            let chosen = ServerTimeouts::choose(&inherited, false).expect("valid JSON");
            assert!(chosen.0.contains(&(name, expected)), "{inherited}: {:?}", chosen.0);
        }
    }
}
