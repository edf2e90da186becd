//! Classifies server errors by SQLSTATE, and suggests a fix for fatal ones (PostgreSQL manual, "PostgreSQL
//! Error Codes").

use crate::connect::privileges;
use crate::connect::server::Server;
use crate::connect::wire::WireError;
use crate::error::{Condition, Error, FatalProblem, Reason, SqlState};
use crate::sql::quote::quoted;

/// What the session was doing. It determines which grants are suggested for SQLSTATE 42501.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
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
    /// Fatal if the statement uses Postrider's own tables.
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
pub(crate) const POLLING_HINT: &str =
    "if you cannot change that, postrider init --source polling works without logical replication";

/// The problem for a connection that goes through a pooler.
pub(crate) fn pooler(what: &str) -> FatalProblem {
    let what = format!("{what}: the connection goes through a pooler such as pgbouncer");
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

/// Classifies a failure of tokio-postgres.
pub(crate) fn sql(what: &str, operation: Operation, error: &tokio_postgres::Error, server: &Server) -> Error {
    match error.as_db_error() {
        // The name of the server's function identifies this error in every language.
        Some(refusal)
            if refusal.routine() == Some("check_enable_rls") && !is_row_security_error(refusal.message()) =>
        {
            let message = format!("{} (row-level security)", refusal.message());
            refused(what, operation, refusal.code().code(), &message, server)
        }
        Some(refusal) => refused(what, operation, refusal.code().code(), refusal.message(), server),
        None if chain(error).contains("password missing") => {
            refused(what, operation, "28P01", NO_PASSWORD, server)
        }
        None => Error::Outage(format!("{what}: {}", chain(error))),
    }
}

/// Classifies a failure of a replication connection.
pub(crate) fn replication(what: &str, error: &WireError, server: &Server) -> Error {
    match error {
        WireError::Server { code, message } => refused(what, Operation::Replicate, code, message, server),
        WireError::Connection(cause) => Error::outage(what, cause),
    }
}

/// Classifies a server error by its SQLSTATE. The message may be translated, so it is used only to refine the
/// fix.
pub(crate) fn refused(what: &str, operation: Operation, code: &str, message: &str, server: &Server) -> Error {
    let description = format!("{what}: {message} (SQLSTATE {code})");
    let Some(reason) = fatal_reason(operation, code) else {
        return match (meaning(code), SqlState::parse(code)) {
            (Meaning::Standby, _) => Error::Standby { pid: None },
            (_, Some(code)) => Error::with_condition(Condition::Server(code), format!("{what}: {message}")),
            (_, None) => Error::Outage(description),
        };
    };
    explain(reason, description, operation, message, server).into()
}

/// The explanation for a transaction that the server cannot send.
pub(crate) const UNSENDABLE: &str = "an outbox row has no UTF-8 form or is too large for the server to send; \
    advance the slot past that transaction, then insert the corrected row and the rows that followed it \
    again (the rows before it are done)";

/// Adds the explanation and the fix to the description `what` of a fatal error.
fn explain(
    reason: Reason,
    what: String,
    operation: Operation,
    message: &str,
    server: &Server,
) -> FatalProblem {
    let role = quoted(&server.user);
    let problem = |why: &str| FatalProblem::new(reason, what, why);
    match reason {
        Reason::Password if !server.has_password() && !server.has_client_certificate() => problem(
            "add the password to postgres.url (user:password@host), or use postgres.password_file or ~/.pgpass",
        ),
        Reason::Password => problem(if server.has_client_certificate() {
            "the password in postgres.url or postgres.password_file is wrong, or the name in the \
             client certificate (sslcert) does not match the role"
        } else {
            "the password in postgres.url or postgres.password_file (or else PGPASSWORD or ~/.pgpass) \
             is wrong or has expired (valid until)"
        })
        .fix(format!("alter role {role} password '<the password that is configured>'")),
        Reason::Login if message.contains("pg_hba.conf") => problem(&format!(
            "pg_hba.conf does not allow this connection; add a line such as \"host {} {} samenet \
             scram-sha-256\" and reload",
            server.database, server.user
        ))
        .fix("select pg_reload_conf()"),
        Reason::Login if message.contains("Peer") => problem(
            "`peer` authentication in pg_hba.conf requires an operating system user with the role's \
             name; run this as that user, or put a host and a password in postgres.url",
        ),
        // Certificate problems have no fix in SQL.
        Reason::Login if message.contains("valid client certificate") => problem(
            "pg_hba.conf requires a client certificate; set sslcert and sslkey in postgres.url to one \
             whose common name is the role's name",
        ),
        Reason::Login if message.contains("ertificate authentication failed") => problem(
            "the common name of the client certificate (sslcert in postgres.url) is not the role's name",
        ),
        // This also covers translated messages: a role that passed password authentication exists.
        Reason::Login
            if message.contains("not permitted to log in")
                || (server.has_password() && !message.contains("does not exist")) =>
        {
            problem("the role has no LOGIN").fix(format!("alter role {role} login"))
        }
        Reason::Login => problem("the role does not exist, or may not log in").fix(format!(
            "create role {role} login replication password '<the password that is configured>'"
        )),
        Reason::NoDatabase => problem("the database in postgres.url does not exist")
            .fix(format!("create database {}", quoted(&server.database)))
            .fix("postrider init"),
        // The stream replaces the placeholder with the exact position if it knows it.
        Reason::Unsendable => {
            problem(UNSENDABLE).fix("postrider slot advance --to <the end of that transaction> --yes")
        }
        Reason::NoSchema => {
            problem("the schema postrider is incomplete; init creates what is missing").fix("postrider init")
        }
        Reason::Rights if is_row_security_error(message) => match privileges::own_table_in(message) {
            Some(table) => problem(&format!(
                "a policy could hide events from the role {role}, and later events would overtake them; \
                 alternatively, a superuser can run: alter role {role} bypassrls"
            ))
            .fix(privileges::disable_row_security(table)),
            None => problem(&format!("a policy could silently hide rows from the role {role}"))
                .fix(format!("alter role {role} bypassrls")),
        },
        Reason::Rights
            if matches!(operation, Operation::Relay | Operation::Poll)
                && message.contains("for function") =>
        {
            problem(
                "the privilege to execute it was revoked; run the fix as the owner of the schema postrider",
            )
            .fix("postrider init")
        }
        _ => problem(&describe_missing_privilege(operation, &server.user))
            .fixes(suggested_grants(operation, server)),
    }
}

/// Whether a 42501 error is caused by row-level security. [`sql`] adds these words to a translated message.
pub(crate) fn is_row_security_error(message: &str) -> bool {
    message.contains("row-level security")
}

fn describe_missing_privilege(operation: Operation, role: &str) -> String {
    match operation {
        Operation::Connect => format!("role {role} may not connect to the database"),
        Operation::Replicate => {
            format!("role {role} may not replicate; the attribute is not inherited; {POLLING_HINT}")
        }
        Operation::Poll | Operation::Relay => {
            format!("role {role} lacks a privilege in the schema postrider")
        }
        Operation::Backfill => format!(
            "role {role} may not copy the outbox's rows; run this command as an administrator of the \
             database, with the URL used for init (POSTRIDER_POSTGRES_URL overrides the configuration \
             file)"
        ),
        Operation::Operate => format!(
            "role {role} is not an operator; log in as one (--set postgres.url=… --set \
             postgres.password_file=…), or grant it postrider_operator, which init --roles sets up in each \
             database"
        ),
        Operation::Create => {
            format!("role {role} may not create this; run it as the database's owner, or grant the privilege")
        }
        Operation::ReadInbox => format!("role {role} may not read the inbox"),
        Operation::ChangeInbox => format!("role {role} may not change the inbox"),
        Operation::DeleteInbox => format!("role {role} may not delete from the inbox"),
        Operation::CallInbox => format!("role {role} may not call the inbox functions"),
    }
}

fn suggested_grants(operation: Operation, server: &Server) -> Vec<String> {
    let role = quoted(&server.user);
    let inbox = |privileges: &str| format!("grant {privileges} on postrider.inbox to {role}");
    match operation {
        Operation::Connect => {
            vec![format!("grant connect on database {} to {role}", quoted(&server.database))]
        }
        Operation::Replicate => vec![format!("alter role {role} replication")],
        Operation::Relay => privileges::grants(&role),
        Operation::Poll => [privileges::grants(&role), privileges::polling_grants(&role)].concat(),
        Operation::Backfill => Vec::new(),
        Operation::Operate => vec![format!("grant postrider_operator to {role}")],
        Operation::Create => vec![format!("grant create on database {} to {role}", quoted(&server.database))],
        Operation::ReadInbox => vec![privileges::usage(&role), inbox("select")],
        Operation::ChangeInbox => vec![privileges::usage(&role), inbox("select"), inbox("update")],
        // Locking a row requires the UPDATE privilege.
        Operation::DeleteInbox => vec![privileges::usage(&role), inbox("select"), inbox("update, delete")],
        Operation::CallInbox => vec![format!("grant postrider_consumer to {role}")],
    }
}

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
