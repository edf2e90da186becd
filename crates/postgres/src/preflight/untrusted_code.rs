//! Keeps code that a table's owner controls from running with Postrider's privileges.
//!
//! A statement on a table can call functions in its indexes, constraints, triggers and casts, some of them while it is
//! only being planned. `source::outbox` checks for those that reading calls, and a statement that writes needs its own
//! call of [`require_trusted_code`]. The rule itself is `postrider.untrusted_code` in `sql/coverage.sql`.

use std::collections::BTreeSet;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::sql::quote::{comma_list, quoted};
use crate::sql::schema::{RELAY_SCRIPTS, statements};
use crate::sql::target::{RelayTarget, TableName};

const WHAT: &str = "look for code of other roles";

/// The role that installed Postrider's functions, and their schema.
const INSTALLER: &str = "pg_proc p join pg_namespace n on n.oid = p.pronamespace
    and n.nspname = 'postrider' and p.proname = 'check_coverage'";

/// The kind of statement that will run on a table. Each includes reading it.
#[derive(Clone, Copy)]
pub enum Access {
    /// Reading rows.
    Select,
    /// Inserting rows.
    Insert,
    /// Updating rows.
    Update,
    /// Deleting rows.
    Delete,
}

impl Access {
    /// The kind of statement that marks a row.
    pub(crate) fn of(marking: &crate::sql::target::Marking) -> Self {
        if marking.column().is_some() { Self::Update } else { Self::Delete }
    }
}

/// Fails if such a statement would run a function of a role that lacks the current role's privileges.
pub async fn require_trusted_code(admin: &Admin, table: &TableName, access: Access) -> Result<(), Error> {
    let (command, verb) = match access {
        Access::Select => ("select", "reading"),
        Access::Insert => ("insert", "inserting into"),
        Access::Update => ("update", "updating"),
        Access::Delete => ("delete", "deleting from"),
    };
    // The function's query is inlined, because some commands work before `init` has installed it.
    let statement = format!(
        "select u.*, coalesce((select pg_get_userbyid(p.proowner) from {INSTALLER} limit 1), current_user)::text
         from (select c.oid, $3 from pg_class c join pg_namespace n on n.oid = c.relnamespace
               where n.nspname = $1 and c.relname = $2 offset 0) arguments (target, command), lateral ({}) u",
        rule()
    );
    let rows =
        admin.query(WHAT, Operation::Relay, &statement, &[&table.schema, &table.table, command]).await?;
    let Some(first) = rows.first() else { return Ok(()) };
    let (role, installer) = (quoted(&admin.0.server.user), quoted(first.get(2)));
    let mut objects: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
    objects.dedup();
    let functions: BTreeSet<&str> = rows.iter().filter_map(|row| row.get(1)).collect();
    let what = format!("{verb} {table} would run code of another role as {role}: {}", comma_list(objects));
    let why = format!(
        "that role could take over the privileges of {role}; drop these objects, or review their functions and \
         make {installer} their owner, or run this as the role that owns them"
    );
    let fixes = functions.iter().map(|function| format!("alter function {function} owner to {installer}"));
    Err(FatalProblem::new(Reason::Rights, what, why).fixes(fixes).into())
}

/// Lists the ways in which other roles could run code as the current role or as the installer.
pub async fn untrusted_code(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    let access = target.marking.as_ref().map_or(Access::Select, Access::of);
    let mut problems = Vec::from_iter(untrusted_schema(admin).await?);
    for table in target.tables() {
        match require_trusted_code(admin, table, access).await {
            Err(Error::Stop(problem)) => problems.push(*problem),
            result => result?,
        }
    }
    Ok(problems)
}

/// A role that owns the schema can replace Postrider's functions, and one that may create objects can overload them.
async fn untrusted_schema(admin: &Admin) -> Result<Option<FatalProblem>, Error> {
    let statement = format!(
        "select distinct case when r.id = 0 then 'public' else r.id::regrole::text end, r.id = n.nspowner,
           p.proowner::regrole::text
         from {INSTALLER}, lateral (
           select n.nspowner union select grantee from aclexplode(n.nspacl) where privilege_type = 'CREATE') r (id)
         where case when r.id = 0 then true else not pg_has_role(r.id, p.proowner, 'member') end order by 1"
    );
    let rows = admin.query(WHAT, Operation::Relay, &statement, &[]).await?;
    let Some(installer) = rows.first().map(|row| row.get::<_, &str>(2)) else { return Ok(None) };
    let roles = comma_list(rows.iter().map(|row| row.get::<_, &str>(0)));
    let what = format!("{roles} may create or replace functions in the schema postrider");
    let why = format!("they would run with the privileges of the relay and of {installer}");
    let fixes = rows.iter().map(|row| {
        if row.get(1) {
            format!("alter schema postrider owner to {installer}")
        } else {
            format!("revoke create on schema postrider from {}", row.get::<_, &str>(0))
        }
    });
    Ok(Some(FatalProblem::new(Reason::Rights, what, why).fixes(fixes)))
}

/// The query of `postrider.untrusted_code`.
fn rule() -> &'static str {
    let mut all = RELAY_SCRIPTS.iter().flat_map(|script| statements(script));
    let function = all.find(|sql| sql.starts_with("create or replace function postrider.untrusted_code("));
    function.and_then(|sql| sql.split("$$").nth(1)).expect("coverage.sql defines the function")
}
