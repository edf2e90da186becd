//! Tells an operator's login from the relay's, whose privileges it must not be advised to get.

use postrider_postgres::connect::roles::{OPERATOR, RoleNames};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error};

/// Returns a row if the current role has the privileges of the role $1, and may not write the relay's record.
const IS_OPERATOR: &str = "
select from pg_roles r, pg_class c join pg_namespace n on n.oid = c.relnamespace
where r.rolname = $1 and pg_has_role(r.oid, 'usage')
  and n.nspname = 'postrider' and c.relname = 'relay' and not has_table_privilege(c.oid, 'insert, update')";

/// Whether the login is an operator's, and is not meant to run a relay.
pub(crate) async fn is_operator(admin: &Admin) -> Result<bool, Error> {
    let names = RoleNames::read(admin).await?;
    admin.exists("look up the roles", Operation::Connect, IS_OPERATOR, &[names.of(OPERATOR)]).await
}
