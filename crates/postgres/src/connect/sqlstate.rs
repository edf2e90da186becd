//! Classifies server errors by SQLSTATE (PostgreSQL manual, "PostgreSQL Error Codes").

mod advice;

use crate::connect::foreign_code::{ForeignError, ROW_SECURITY_ROUTINE};
use crate::connect::server::Server;
use crate::connect::wire::WireError;
use crate::error::{Error, FatalProblem, Reason, is_row_security_error, mentions};
use crate::sql::quote::quoted;

/// What the session was doing. It determines which grants are suggested for SQLSTATE 42501.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Logging in for SQL.
    Connect,
    /// Logging in for replication, or using a slot.
    Replicate,
    /// Reading and writing in the schema `postrider`.
    Relay,
    /// Keeping the lease and reading `postrider.captured`.
    Poll,
    /// Copying outbox rows for a backfill.
    Backfill,
    /// Reading the quarantine or submitting a request as an operator.
    Operate,
    /// Creating objects. [`crate::setup`] refines the advice by looking up their owners.
    Create,
    /// Reading the inbox table.
    ReadInbox,
    /// Resetting an inbox message for another attempt.
    ChangeInbox,
    /// Deleting failed messages from the inbox.
    DeleteInbox,
    /// Calling the inbox's functions.
    CallInbox,
}

/// How to react to an SQLSTATE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meaning {
    /// Retrying does not help.
    Fatal(Reason),
    /// Fatal if the missing object is one of Postrider's own.
    FatalForOwnTables,
    /// Fatal on the replication stream. Elsewhere it concerns only one value.
    FatalForStream(Reason),
    /// Another relay holds the slot.
    Standby,
    /// The caller finds the cause by inspecting the slot or logging in again. If it finds nothing, this is an
    /// outage.
    Ambiguous,
    /// Temporary: retry with backoff.
    Outage,
}

/// Each row has an SQLSTATE or a two-character class, the reaction, and the reason. The first match applies,
/// and unlisted codes are outages.
const MEANINGS: [(&str, Meaning, &str); 26] = [
    ("28P01", Meaning::Fatal(Reason::Password), "the password is wrong"),
    ("28000", Meaning::Fatal(Reason::Login), "the role, its LOGIN or pg_hba.conf is missing"),
    ("3D000", Meaning::Fatal(Reason::NoDatabase), "the database does not exist"),
    ("42501", Meaning::Fatal(Reason::Rights), "a privilege is missing"),
    ("42P01", Meaning::FatalForOwnTables, "init was not run, or a table was dropped"),
    ("3F000", Meaning::FatalForOwnTables, "init was not run, or the schema was dropped"),
    ("42703", Meaning::FatalForOwnTables, "the table was made by an older version, or altered"),
    ("22P05", Meaning::FatalForStream(Reason::Unsendable), "the same bytes are read again each time"),
    (
        "54000",
        Meaning::FatalForStream(Reason::Unsendable),
        "the row exceeds the protocol's message size on every attempt",
    ),
    ("55006", Meaning::Standby, "the slot is active for another session"),
    ("42704", Meaning::Ambiguous, "the slot is missing, or the publication at the slot's place in history"),
    ("55000", Meaning::Ambiguous, "the slot is lost, or wal_level too low; or the server is not ready yet"),
    (
        "57P01",
        Meaning::Ambiguous,
        "the slot was invalidated; or an administrator ended the session or the server",
    ),
    ("08P01", Meaning::Ambiguous, "a pooler rejects the startup options or cannot reach its server"),
    ("25006", Meaning::Outage, "the host has become a standby, so try the others"),
    ("57P03", Meaning::Outage, "the server starts, stops or recovers"),
    ("57014", Meaning::Outage, "a timeout or an administrator cancelled the statement"),
    ("55P03", Meaning::Outage, "another session holds a lock"),
    ("40", Meaning::Outage, "a deadlock, or a conflict with another transaction"),
    ("08", Meaning::Outage, "the connection is lost"),
    ("53", Meaning::Outage, "the server is out of connections, memory or disk space"),
    ("57", Meaning::Outage, "a crash, shutdown or timeout"),
    ("58", Meaning::Outage, "an I/O error, which a repair or failover can resolve"),
    ("25", Meaning::Outage, "a timeout ended the transaction"),
    ("26", Meaning::Outage, "the prepared statement is gone; a new session prepares it again"),
    ("XX", Meaning::Outage, "an internal server error"),
];

fn meaning(code: &str) -> Meaning {
    let row = MEANINGS.iter().find(|(start, ..)| code.starts_with(start));
    row.map_or(Meaning::Outage, |(_, meaning, _)| *meaning)
}

/// Whether the code is fatal without further inspection.
pub(crate) fn is_fatal(operation: Operation, code: &str) -> bool {
    fatal_reason(operation, code).is_some()
}

fn fatal_reason(operation: Operation, code: &str) -> Option<Reason> {
    match meaning(code) {
        Meaning::Fatal(reason) => Some(reason),
        Meaning::FatalForOwnTables => {
            matches!(operation, Operation::Poll | Operation::Relay | Operation::Backfill | Operation::Operate)
                .then_some(Reason::NoSchema)
        }
        Meaning::FatalForStream(reason) => (operation == Operation::Replicate).then_some(reason),
        Meaning::Standby | Meaning::Ambiguous | Meaning::Outage => None,
    }
}

/// Ends the explanation of each problem that makes logical replication unavailable.
pub const POLLING_HINT: &str =
    "if you cannot change that, postrider init --source polling works without logical replication";

/// The problem for a connection that goes through a pooler.
pub(crate) fn pooler(what: &str) -> FatalProblem {
    named_pooler(what, "pgbouncer")
}

/// Like [`pooler`], if the product is known.
pub(crate) fn named_pooler(what: &str, name: &str) -> FatalProblem {
    let what = format!("{what}: the connection goes through a pooler such as {name}");
    let why = format!(
        "reading the WAL needs a replication connection; use the host and port of the server itself in \
         postgres.url; {POLLING_HINT}"
    );
    FatalProblem::new(Reason::Pooler, what, why)
}

/// The problem for a role that may not set a parameter given in the connection string's `options`.
pub(crate) fn options_refused(what: &str, message: &str, server: &Server) -> FatalProblem {
    let words = server.options.as_deref().unwrap_or_default().split([' ', '=']);
    // Search for the bare name, because quotation marks depend on the server's language.
    let setting = words
        .map(|word| word.trim_start_matches("--"))
        .find(|word| word.contains('_') && message.contains(*word));
    let what = format!("{what}: {message} (SQLSTATE 42501)");
    let why = "the options in postgres.url contain a setting that only superusers may change; remove it, \
        or grant it (PostgreSQL 15 and later)";
    let fixes =
        setting.map(|setting| format!("grant set on parameter {setting} to {}", quoted(&server.user)));
    FatalProblem::new(Reason::Rights, what, why).fixes(fixes)
}

pub(super) const NO_PASSWORD: &str = "the server asks for a password and none is configured";

/// An error of the server.
#[derive(Clone, Copy)]
struct Refusal<'a> {
    code: &'a str,
    message: &'a str,
    /// The function of the server that has raised it, if known. Unlike the message, it is never translated.
    routine: Option<&'a str>,
}

/// Classifies a failure of tokio-postgres.
pub(crate) fn sql(what: &str, operation: Operation, error: &tokio_postgres::Error, server: &Server) -> Error {
    let Some(error) = error.as_db_error() else {
        return match chain(error) {
            text if text.contains("password missing") => {
                refused(what, operation, "28P01", NO_PASSWORD, server)
            }
            text => Error::outage(what, text),
        };
    };
    if let Some(foreign) = ForeignError::of(error) {
        return foreign.explain(what, &server.user, None);
    }
    let mut message = error.message().to_owned();
    if error.routine() == Some(ROW_SECURITY_ROUTINE) && !is_row_security_error(&message) {
        message += " (row-level security)";
    }
    classify(
        what,
        operation,
        Refusal { code: error.code().code(), message: &message, routine: error.routine() },
        server,
    )
}

/// Classifies a failure of a replication connection.
pub fn replication(what: &str, error: &WireError, server: &Server) -> Error {
    match error {
        WireError::Server { code, message } => refused(what, Operation::Replicate, code, message, server),
        WireError::Connection(cause) => Error::outage(what, cause),
    }
}

/// Classifies a server error of which only the SQLSTATE and the message are known.
pub(crate) fn refused(what: &str, operation: Operation, code: &str, message: &str, server: &Server) -> Error {
    classify(what, operation, Refusal { code, message, routine: None }, server)
}

fn classify(what: &str, operation: Operation, refusal: Refusal<'_>, server: &Server) -> Error {
    let Refusal { code, message, .. } = refusal;
    // The message about a missing column does not name its table.
    let is_other_table = matches!(code, "42P01" | "3F000") && !mentions(message, "postrider");
    let Some(reason) = fatal_reason(operation, code).filter(|_| !is_other_table) else {
        return match meaning(code) {
            // DDL has this SQLSTATE for a table that is in use.
            Meaning::Standby if operation != Operation::Create => Error::Standby { pid: None },
            _ => Error::reported(format!("{what}: {message}"), code),
        };
    };
    let (why, fixes) = advice::advise(reason, operation, refusal, server);
    FatalProblem::new(reason, format!("{what}: {message} (SQLSTATE {code})"), why).fixes(fixes).into()
}

/// The explanation for a transaction that the server cannot send.
pub(crate) const UNSENDABLE: &str = "an outbox row has no UTF-8 form or is too large for the server to send; \
    advance the slot past that transaction, then insert the corrected row and the rows that followed it \
    again (the rows before it are done)";

/// Formats an error and its sources on one line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests;
