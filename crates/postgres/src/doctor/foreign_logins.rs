//! Finds the logins of other services, which reach this database's events through the roles that a server's databases
//! share.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// A login belongs to the databases in which it, or one of its groups other than Postrider's, owns an object or was
/// granted a privilege. `pg_shdepend` records both for the whole server, and every role may read it.
const FOREIGN_LOGINS: &str = "
with uses as materialized (
    select distinct refobjid as role, case when dbid = 0 then objid else dbid end as database
    from pg_shdepend
    where refclassid = 'pg_authid'::regclass and (dbid <> 0 or classid = 'pg_database'::regclass)
), own_uses as materialized (
    select u.* from uses u join pg_roles r on r.oid = u.role
    where r.rolname not in ('postrider_relay', 'postrider_writer', 'postrider_consumer', 'postrider_operator')
)
select distinct login.oid::regrole::text
from pg_database here
join uses shared on shared.database = here.oid
join pg_roles parent on parent.oid = shared.role and parent.rolname in ('postrider_writer', 'postrider_consumer')
join pg_roles login on login.rolcanlogin and not login.rolsuper and pg_has_role(login.oid, parent.oid, 'usage')
where here.datname = current_database() and has_database_privilege(login.oid, here.oid, 'connect')
  and (select bool_and(u.database <> here.oid) from own_uses u where pg_has_role(login.oid, u.role, 'usage'))
order by 1";

/// Lists the writers and consumers that may connect to this database, but belong only to others.
pub async fn foreign_logins(admin: &Admin) -> Result<Vec<String>, Error> {
    let rows =
        admin.query("look for logins of other databases", Operation::Relay, FOREIGN_LOGINS, &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
