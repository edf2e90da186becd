//! Decides whether the table of deferred messages must be read, and says which grant a role lacks for that.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error};

/// Returns a row unless the table of deferred messages is missing or has no pages. It needs no privilege.
const MAY_EXIST: &str = "
select from pg_class c join pg_namespace n on n.oid = c.relnamespace
where n.nspname = 'postrider' and c.relname = 'inbox_deferred' and pg_relation_size(c.oid) > 0";

/// Whether any message may be deferred. If not, the other functions find none without needing a privilege, so the
/// roles of an inbox that defers nothing need no further grants.
pub async fn may_exist(admin: &Admin) -> Result<bool, Error> {
    admin.exists("look for deferred messages", Operation::ReadInbox, MAY_EXIST, &[]).await
}

/// Adds the grant for reading the deferred messages to an error that has denied them.
pub fn with_select_grant(error: Error, admin: &Admin) -> Error {
    with_grant(error, admin, "read", "select on postrider.inbox_deferred")
}

/// Adds the grant of `privilege` to an error that has denied its object, or the schema.
pub fn with_grant(error: Error, admin: &Admin, verb: &str, privilege: &str) -> Error {
    let object = privilege.rsplit('.').next().unwrap_or_default();
    error.if_denied_on(&[object, "postrider"], |problem| {
        let role = quoted(&admin.server().user);
        problem.why = format!("role {role} may not {verb} deferred messages");
        problem.cure = vec![
            format!("grant usage on schema postrider to {role}"),
            format!("grant {privilege} to {role}"),
        ];
    })
}
