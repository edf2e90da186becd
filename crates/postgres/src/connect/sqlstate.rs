//! What a refusal by the server means: the SQLSTATE decides (PostgreSQL manual, "PostgreSQL Error Codes").

use crate::connect::privileges;
use crate::connect::server::Server;
use crate::error::{Error, FatalProblem, Reason};
use crate::target::quoted;

/// What the session was doing, which decides the cure of 42501.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Logging in for SQL.
    Connect,
    /// Logging in for replication; or using a slot.
    Replicate,
    /// Reading and writing in the schema `postrider`.
    Relay,
    /// Copying rows of the outbox to be sent.
    Backfill,
    /// Looking at the quarantine, and asking the relay, as a person does.
    Operate,
    /// Creating objects; what one takes beside the database's own right is found out by [`crate::setup::init`].
    Create,
    /// Looking into the inbox, as a person does.
    ReadInbox,
    /// Letting a message in the inbox be handled afresh, as a person does.
    ChangeInbox,
    /// Deleting what failed from the inbox, as a person does.
    DeleteInbox,
    /// Calling the inbox's functions.
    CallInbox,
}

/// What an SQLSTATE asks of us.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meaning {
    /// Waiting does not mend it.
    Fatal(Reason),
    /// The same, if it is said to one who uses our tables; the names that others use are not ours.
    StopOverTables,
    /// The same, if it is said to the slot stream; anybody else sent the value and hears of it.
    StopOfStream(Reason),
    /// Another relay works.
    Standby,
    /// It has several causes: what the server says about slot and publication decides, or a second login. An outage
    /// where they are in order.
    AskFirst,
    /// It passes: come back with backoff.
    Outage,
}

/// The one table: a code, or a class of them (its first two characters), what it means for us, and why. The first row
/// that fits counts, and what is not here is an outage.
const MEANINGS: [(&str, Meaning, &str); 26] = [
    ("28P01", Meaning::Fatal(Reason::Password), "a person has to change the password, here or there"),
    ("28000", Meaning::Fatal(Reason::Login), "the role, its LOGIN or pg_hba.conf is missing"),
    ("3D000", Meaning::Fatal(Reason::NoDatabase), "a person has to create the database"),
    ("42501", Meaning::Fatal(Reason::Rights), "a person has to grant the right"),
    ("42P01", Meaning::StopOverTables, "init was not run, or a table was dropped"),
    ("3F000", Meaning::StopOverTables, "init was not run, or the schema was dropped"),
    ("42703", Meaning::StopOverTables, "the table was made by an older version, or altered"),
    ("22P05", Meaning::StopOfStream(Reason::Unsendable), "the same bytes are read again each time"),
    (
        "54000",
        Meaning::StopOfStream(Reason::Unsendable),
        "so is the same row, which is larger than a message can be",
    ),
    ("55006", Meaning::Standby, "the slot is active for another session"),
    ("42704", Meaning::AskFirst, "the slot is missing, or the publication at the slot's place in history"),
    ("55000", Meaning::AskFirst, "the slot is lost, or wal_level too low; or the server is not ready yet"),
    (
        "57P01",
        Meaning::AskFirst,
        "the slot was invalidated; or an administrator ended the session or the server",
    ),
    ("08P01", Meaning::AskFirst, "a pooler does not pass on our login; or it cannot reach its server"),
    (
        "25006",
        Meaning::Outage,
        "our sessions write on any primary, so that this host is a standby now: ask the others",
    ),
    ("57P03", Meaning::Outage, "the server starts, stops or recovers"),
    ("57014", Meaning::Outage, "a limit of ours or an administrator has cancelled the statement"),
    ("55P03", Meaning::Outage, "somebody holds a lock"),
    ("40", Meaning::Outage, "a deadlock, or a conflict with another transaction"),
    ("08", Meaning::Outage, "the connection is lost"),
    ("53", Meaning::Outage, "no connection is free, or memory or disk is full: the server needs room"),
    ("57", Meaning::Outage, "somebody intervenes: a crash, a shutdown, a timeout"),
    ("58", Meaning::Outage, "the server's disk or files fail; it may be mended, or fail over"),
    ("25", Meaning::Outage, "a transaction of ours was ended by a limit"),
    (
        "26",
        Meaning::Outage,
        "the session is not the one that prepared the statement; a new one prepares it again",
    ),
    ("XX", Meaning::Outage, "the server's own fault; its log knows more"),
];

fn meaning(code: &str) -> Meaning {
    let row = MEANINGS.iter().find(|(start, ..)| code.starts_with(start));
    row.map_or(Meaning::Outage, |(_, meaning, _)| *meaning)
}

/// Whether it is a stop whatever else the server says.
pub(crate) fn is_fatal(operation: Operation, code: &str) -> bool {
    stops(operation, code).is_some()
}

fn stops(operation: Operation, code: &str) -> Option<Reason> {
    match meaning(code) {
        Meaning::Fatal(reason) => Some(reason),
        Meaning::StopOverTables => {
            matches!(operation, Operation::Relay | Operation::Backfill | Operation::Operate)
                .then_some(Reason::NoSchema)
        }
        Meaning::StopOfStream(reason) => (operation == Operation::Replicate).then_some(reason),
        Meaning::Standby | Meaning::AskFirst | Meaning::Outage => None,
    }
}

/// The login works, but not as we asked for it.
pub(crate) fn pooler(what: &str) -> FatalProblem {
    FatalProblem {
        reason: Reason::Pooler,
        what: format!("{what}: a pooler such as pgbouncer stands before the server"),
        why: "it does not pass on the settings of our session, and a slot is streamed to a session of the server's own; \
              name the host and port of the server itself in postgres.url"
            .to_owned(),
        cure: Vec::new(),
    }
}

/// The role may log in, but not with what `options` in its connection string asks for (42501).
pub(crate) fn options_refused(what: &str, message: &str, server: &Server) -> FatalProblem {
    let words = server.options.as_deref().unwrap_or_default().split([' ', '=']);
    // The message names the setting, in quotation marks of its language.
    let setting = words
        .map(|word| word.trim_start_matches("--"))
        .find(|word| word.contains('_') && message.contains(*word));
    FatalProblem {
        reason: Reason::Rights,
        what: format!("{what}: {message} (SQLSTATE 42501)"),
        why: "only a superuser may set what the options in postgres.url ask for: leave that out there, or grant it, \
              which PostgreSQL 15 and newer can"
            .to_owned(),
        cure: setting
            .map(|setting| format!("grant set on parameter {setting} to {}", quoted(&server.user)))
            .into_iter()
            .collect(),
    }
}

/// Classifies a failure of tokio-postgres.
pub(crate) fn sql(what: &str, operation: Operation, error: &tokio_postgres::Error, server: &Server) -> Error {
    match error.as_db_error() {
        Some(refusal) => refused(what, operation, refusal.code().code(), refusal.message(), server),
        None if chain(error).contains("password missing") => {
            refused(what, operation, "28P01", "the server asks for a password and none is configured", server)
        }
        None => Error::Outage(format!("{what}: {}", chain(error))),
    }
}

/// Classifies an error message of the server by its SQLSTATE. The message, which may be in any language, is only looked
/// into for a better cure.
pub(crate) fn refused(what: &str, operation: Operation, code: &str, message: &str, server: &Server) -> Error {
    let said = format!("{what}: {message} (SQLSTATE {code})");
    let Some(reason) = stops(operation, code) else {
        return match meaning(code) {
            Meaning::Standby => Error::Standby { pid: None },
            _ => Error::Outage(said),
        };
    };
    let (why, cure) = mending(reason, operation, message, server);
    FatalProblem { reason, what: said, why, cure }.into()
}

/// Why a relay gets no further than a transaction that the server cannot send.
pub(crate) const UNSENDABLE: &str = "a row of the outbox has a character that UTF-8 has not, or is too large for the \
    server to send, which gets no further; move the slot behind that transaction, then insert that row again, mended, and \
    those that follow it in the transaction: those before it are done";

/// Why it is a stop, and the cure.
fn mending(reason: Reason, operation: Operation, message: &str, server: &Server) -> (String, Vec<String>) {
    let role = quoted(&server.user);
    match reason {
        Reason::Password if !server.has_password() && !server.has_client_certificate() => (
            "put it into postgres.url behind the role's name (user:password@host), or into a file that \
             postgres.password_file names"
                .to_owned(),
            Vec::new(),
        ),
        Reason::Password => (
            if server.has_client_certificate() {
                "the password in postgres.url or postgres.password_file is not the role's, or the name in the client \
                 certificate (sslcert) is not"
            } else {
                "the password in postgres.url or postgres.password_file is not the role's, or the role's has \
                 expired (valid until)"
            }
            .to_owned(),
            vec![format!("alter role {role} password '<the password that is configured>'")],
        ),
        Reason::Login if message.contains("pg_hba.conf") => (
            format!(
                "pg_hba.conf lets nobody in this way; add a line such as \"host {} {} samenet scram-sha-256\" \
                 and reload",
                server.database, server.user
            ),
            vec!["select pg_reload_conf()".to_owned()],
        ),
        Reason::Login if message.contains("Peer") => (
            "by its socket the server lets in only the system's user of the same name (`peer` in pg_hba.conf): run this as \
             that user, or name a host and a password in postgres.url"
                .to_owned(),
            Vec::new(),
        ),
        // To put these into words of SQL is not possible: they are mended where the certificate is.
        Reason::Login if message.contains("valid client certificate") => (
            "pg_hba.conf asks for a client certificate: name one in postgres.url with sslcert and sslkey, whose common \
             name is the role's"
                .to_owned(),
            Vec::new(),
        ),
        Reason::Login if message.contains("ertificate authentication failed") => (
            "the common name of the client certificate (sslcert in postgres.url) is not the role's name".to_owned(),
            Vec::new(),
        ),
        // In another language: who has proved a password exists.
        Reason::Login
            if message.contains("not permitted to log in")
                || (server.has_password() && !message.contains("does not exist")) =>
        {
            ("the role has no LOGIN".to_owned(), vec![format!("alter role {role} login")])
        }
        Reason::Login => (
            "the role does not exist, or may not log in".to_owned(),
            vec![format!(
                "create role {role} login replication password '<the password that is configured>'"
            )],
        ),
        Reason::NoDatabase => (
            "the database in postgres.url does not exist".to_owned(),
            vec![format!("create database {}", quoted(&server.database)), "postrider init".to_owned()],
        ),
        Reason::Unsendable => (
            UNSENDABLE.to_owned(),
            // Mostly the stream knows where that is.
            vec!["postrider slot advance --to <the end of that transaction> --yes".to_owned()],
        ),
        Reason::NoSchema => (
            "the schema postrider is not complete; init creates what is missing".to_owned(),
            vec!["postrider init".to_owned()],
        ),
        Reason::Rights if is_row_security_error(message) && operation == Operation::Relay => (
            format!(
                "a policy could hide rows of the relay's own tables from the role {role}, and what waits in quarantine \
                 would be overtaken; instead, a superuser can say: alter role {role} bypassrls"
            ),
            privileges::without_row_security(),
        ),
        Reason::Rights if is_row_security_error(message) => (
            format!("a policy could hide rows from the role {role}, and nobody would know which are missing"),
            vec![format!("alter role {role} bypassrls")],
        ),
        _ => (lacking(operation, &server.user), cures(operation, server)),
    }
}

/// Whether a refusal is for row-level security and no missing right, which only a server that speaks English tells apart.
pub(crate) fn is_row_security_error(message: &str) -> bool {
    message.contains("row-level security")
}

fn lacking(operation: Operation, role: &str) -> String {
    match operation {
        Operation::Connect => format!("role {role} may not connect to the database"),
        Operation::Replicate => format!("role {role} may not replicate; the attribute is not inherited"),
        Operation::Relay => format!("role {role} lacks a right in the schema postrider"),
        Operation::Backfill => format!(
            "role {role} may not copy the outbox's rows; run this command as an administrator of the database, with \
             the URL that init had (POSTRIDER_POSTGRES_URL stands above a file's)"
        ),
        Operation::Operate => format!(
            "role {role} is no operator of the relay; log in as one who is (--set postgres.url=… --set \
             postgres.password_file=…), or make this role one: roles.sql makes the group and gives it its rights, in each \
             database anew"
        ),
        Operation::Create => {
            format!("role {role} may not create this; run it as the database's owner, or grant")
        }
        Operation::ReadInbox => format!("role {role} may not read the inbox"),
        Operation::ChangeInbox => format!("role {role} may not change the inbox"),
        Operation::DeleteInbox => format!("role {role} may not delete from the inbox"),
        Operation::CallInbox => format!("role {role} is no consumer of the inbox"),
    }
}

fn cures(operation: Operation, server: &Server) -> Vec<String> {
    let role = quoted(&server.user);
    match operation {
        Operation::Connect => {
            vec![format!("grant connect on database {} to {role}", quoted(&server.database))]
        }
        Operation::Replicate => vec![format!("alter role {role} replication")],
        Operation::Relay => privileges::grants(&role),
        Operation::Backfill => Vec::new(),
        Operation::Operate => vec![format!("grant postrider_operator to {role}")],
        Operation::Create => vec![format!("grant create on database {} to {role}", quoted(&server.database))],
        Operation::ReadInbox => inbox_grants(&role),
        Operation::ChangeInbox => {
            let mut grants = inbox_grants(&role);
            grants.push(format!("grant update on postrider.inbox to {role}"));
            grants
        }
        Operation::DeleteInbox => {
            let mut grants = inbox_grants(&role);
            // To lock a row takes the right to update.
            grants.push(format!("grant update, delete on postrider.inbox to {role}"));
            grants
        }
        Operation::CallInbox => vec![format!("grant postrider_consumer to {role}")],
    }
}

/// What it takes to read the inbox, which its consumers cannot; `role` is quoted.
fn inbox_grants(role: &str) -> Vec<String> {
    vec![
        format!("grant usage on schema postrider to {role}"),
        format!("grant select on postrider.inbox to {role}"),
    ]
}

/// The message and the SQLSTATE of pgwire-replication's text, whose end is fixed: `… (SQLSTATE 42704)`.
pub(crate) fn split_sqlstate(text: &str) -> Option<(&str, &str)> {
    let (message, rest) = text.rsplit_once(" (SQLSTATE ")?;
    let code = rest.strip_suffix(')')?;
    (code.len() == 5).then_some((message, code))
}

/// An error and its causes in one line.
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
