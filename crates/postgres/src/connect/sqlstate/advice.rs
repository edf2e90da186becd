//! Explains a fatal error of the server, and suggests a fix if the error establishes its cause.
//!
//! An SQLSTATE has several causes. A fix therefore also needs the routine that raised the error, or the name of the
//! object in its message. Without those, the server's message stands alone.

use super::{Operation, POLLING_HINT, Refusal, UNSENDABLE};
use crate::connect::privileges;
use crate::connect::server::Server;
use crate::error::{Reason, is_row_security_error, mentions};
use crate::sql::quote::quoted;
use crate::sql::schema;

/// An explanation, and the steps of the fix.
type Advice = (String, Vec<String>);

const INIT: &str = "postrider init";

fn advice<const N: usize>(why: &str, fixes: [&str; N]) -> Advice {
    (why.to_owned(), fixes.map(str::to_owned).into())
}

pub(super) fn advise(reason: Reason, operation: Operation, refusal: Refusal<'_>, server: &Server) -> Advice {
    match reason {
        Reason::Password => password(server),
        Reason::Login => login(refusal, server),
        Reason::NoDatabase => advice(
            "the database in postgres.url does not exist",
            [&format!("create database {}", quoted(&server.database)), INIT],
        ),
        // The stream replaces the placeholder with the exact position if it knows it.
        Reason::Unsendable => {
            advice(UNSENDABLE, ["postrider slot advance --to <the end of that transaction> --yes"])
        }
        Reason::NoSchema if refusal.code == "42703" && !words(refusal.message).any(schema::adds_column) => {
            advice("the column was dropped or renamed, and init does not restore it", [])
        }
        Reason::NoSchema => {
            advice("the schema postrider is incomplete; init creates what is missing", [INIT])
        }
        _ if is_row_security_error(refusal.message) => row_security(refusal.message, server),
        _ => privilege(operation, refusal, server),
    }
}

/// The words of a message that could be the name of one of Postrider's objects.
fn words(message: &str) -> impl Iterator<Item = &str> {
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && character != '_';
    message.split(is_separator).filter(|word| !word.is_empty())
}

fn password(server: &Server) -> Advice {
    let why = match (server.has_password(), server.has_client_certificate()) {
        (false, false) => {
            let why = "add the password to postgres.url (user:password@host), or use postgres.password_file or ~/.pgpass";
            return advice(why, []);
        }
        (_, true) => {
            "the password in postgres.url or postgres.password_file is wrong, or the name in the client certificate \
             (sslcert) does not match the role"
        }
        (true, false) => {
            "the password in postgres.url or postgres.password_file (or else PGPASSWORD or ~/.pgpass) is wrong or has \
             expired (valid until), or the role does not exist; only the server's log says which"
        }
    };
    advice(why, [])
}

fn login(Refusal { message, routine, .. }: Refusal<'_>, server: &Server) -> Advice {
    let role = quoted(&server.user);
    // The server calls this routine after authentication, to check that the role exists and has LOGIN.
    let is_authenticated = routine == Some("InitializeSessionUserId");
    if message.contains("pg_hba.conf") {
        let why = format!(
            "pg_hba.conf does not allow this connection; add a line such as \"host {} {} samenet scram-sha-256\" above \
             any line that rejects it, and reload",
            server.database, server.user
        );
        advice(&why, ["select pg_reload_conf()"])
    } else if message.contains("Peer") {
        let why = "`peer` authentication in pg_hba.conf requires an operating system user with the role's name; run this \
            as that user, or put a host and a password in postgres.url";
        advice(why, [])
    } else if message.contains("valid client certificate") {
        let why = "pg_hba.conf requires a client certificate; set sslcert and sslkey in postgres.url to one whose common \
            name is the role's name";
        advice(why, [])
    } else if message.contains("ertificate authentication failed") {
        advice(
            "the common name of the client certificate (sslcert in postgres.url) is not the role's name",
            [],
        )
    } else if message.contains("does not exist") {
        let create =
            format!("create role {role} login replication password '<the password that is configured>'");
        advice("the role does not exist", [&create])
    } else if message.contains("not permitted to log in") || (is_authenticated && server.has_password()) {
        // A role that has passed password authentication exists.
        advice("the role has no LOGIN", [&format!("alter role {role} login")])
    } else {
        advice("the server has refused the login, and its log has the details", [])
    }
}

fn row_security(message: &str, server: &Server) -> Advice {
    let role = quoted(&server.user);
    let bypass = format!("alter role {role} bypassrls");
    let Some(table) = privileges::own_table_in(message) else {
        return advice(&format!("a policy could silently hide rows from the role {role}"), [&bypass]);
    };
    let why = format!(
        "a policy could hide events from the role {role}, and later events would overtake them; alternatively, a \
         superuser can run: {bypass}"
    );
    advice(&why, [&privileges::disable_row_security(table)])
}

/// Suggests the usual grants of the operation if they include the object that was denied.
fn privilege(operation: Operation, Refusal { message, routine, .. }: Refusal<'_>, server: &Server) -> Advice {
    let grants = suggested_grants(operation, server);
    let is_own_schema = mentions(message, "postrider");
    let is_own = |kind| words(message).any(|word| schema::defines(kind, word));
    let is_granted = |word| grants.iter().any(|grant| mentions(grant, &format!("postrider.{word}")));
    let grants_help = match operation {
        Operation::Connect => routine.is_none_or(|routine| routine == "CheckMyDatabase"),
        // Otherwise the role may replicate, but may not use a function of the server or the output plugin.
        Operation::Replicate => !words(message).any(|word| word.starts_with("pg")),
        Operation::Create => mentions(message, &server.database),
        Operation::Backfill => true,
        Operation::Operate | Operation::CallInbox => is_own_schema || is_own("table") || is_own("function"),
        Operation::Relay | Operation::Poll if is_own("function") => {
            let why =
                "the privilege to execute it was revoked; run the fix as the owner of the schema postrider";
            return advice(why, [INIT]);
        }
        Operation::Relay
        | Operation::Poll
        | Operation::ReadInbox
        | Operation::ChangeInbox
        | Operation::DeleteInbox => is_own_schema || words(message).any(is_granted),
    };
    if grants_help {
        (describe_missing_privilege(operation, &server.user), grants)
    } else {
        advice(&format!("role {} needs this privilege", server.user), [])
    }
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
