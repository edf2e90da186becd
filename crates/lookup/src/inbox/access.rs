//! Decides how a role can read an inbox, and says which grant it lacks for the deferred messages.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error};

/// Returns a row unless the table of deferred messages is missing or has no pages. It needs no privilege.
const MAY_EXIST: &str = "
select from pg_class c join pg_namespace n on n.oid = c.relnamespace
where n.nspname = 'postrider' and c.relname = 'inbox_deferred' and pg_relation_size(c.oid) > 0";

/// Returns a row if the role has the function in place of the columns that it reads, as a relay does. It needs no privilege.
const NEEDS_FUNCTION: &str = "
select from pg_namespace n join pg_proc p on p.pronamespace = n.oid join pg_class c on c.relnamespace = n.oid
where nspname = 'postrider' and proname = 'inbox_discard_kind' and relname = 'inbox'
    and has_function_privilege(p.oid, 'execute') and not has_table_privilege(c.oid, 'select')";

/// The expression that `postrider.inbox_discard_kind` computes, as the statements spell it. Only `discard --remember` inserts a
/// discarded row without an attempt or an error.
const DISCARD_KIND: &str =
    "case when last_error = 'an operator has discarded any other message with this id' then 'others'
        when outcome = 'discarded' and attempts = 0 and last_error is null then 'unseen' end";

/// Replaces [`DISCARD_KIND`] in a statement with a call of the function, if the role may not read those columns. The expression
/// is faster, and also works on an inbox from before 0.15.0.
pub(super) async fn with_discard_kind(admin: &Admin, statement: &str) -> Result<String, Error> {
    if admin.exists("read the inbox", Operation::ReadInbox, NEEDS_FUNCTION, &[]).await? {
        return Ok(
            statement.replace(DISCARD_KIND, "postrider.inbox_discard_kind(consumer, source, message_id)")
        );
    }
    Ok(statement.to_owned())
}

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

#[cfg(test)]
mod tests {
    use super::DISCARD_KIND;
    use crate::inbox::OTHERS_DISCARDED;

    #[test]
    fn the_statements_spell_the_kind_of_a_discard_alike() {
        assert!(DISCARD_KIND.contains(OTHERS_DISCARDED));
        assert!(include_str!("by_ids.sql").contains(DISCARD_KIND));
        assert!(include_str!("sources.sql").contains(DISCARD_KIND));
    }
}
