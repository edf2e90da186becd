//! Recognizes a polling relay whose schema was dropped. Its record and its triggers go with the schema, so it would look
//! like a new installation, which reads the WAL and skips existing rows.
//!
//! What remains is a comment that `postrider.start_polling` puts on the row type of each outbox table. Unlike the table's
//! own comment, applications do not use it and `pg_dump` does not copy it.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::preflight::coverage::table_array;
use crate::preflight::inspect::Inspection;
use crate::preflight::schema_version::INIT;
use crate::sql::target::RelayTarget;

const WHAT: &str = "look for an earlier polling relay";
const COMMENT: &str = "Polled by Postrider";

/// The FROM and WHERE clauses for the target's tables `c`, their names `t.name` and their comments `d`.
fn commented_tables(target: &RelayTarget) -> String {
    format!(
        "from unnest({}) t (name)
         join pg_namespace n on n.nspname = (parse_ident(t.name))[1]
         join pg_class c on c.relnamespace = n.oid and c.relname = (parse_ident(t.name))[2]
         left join pg_description d on d.classoid = 'pg_type'::regclass and d.objoid = c.reltype
         where n.nspname <> 'postrider'",
        table_array(target)
    )
}

/// Removes the comment from the outbox tables that the current role owns. Other comments are left alone.
pub async fn remove_polling_comments(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let tables = format!(
        "select t.name {} and pg_has_role(c.relowner, 'usage') and d.description = $1",
        commented_tables(target)
    );
    for row in admin.query(WHAT, Operation::Relay, &tables, &[COMMENT]).await? {
        let statement = format!("comment on type {} is null", row.get::<_, &str>(0));
        admin.batch(WHAT, Operation::Create, &statement).await?;
    }
    Ok(())
}

/// Returns the problem if the relay polled but has no record. Either its triggers remain, or the schema is missing
/// and the comment shows it or the caller knows.
pub async fn dropped_polling_schema(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    has_polled: bool,
) -> Result<Option<FatalProblem>, Error> {
    let has_slot = inspection.slot.as_ref().is_some_and(|slot| slot.is_ours(&inspection.database));
    if inspection.record.is_some() || has_slot {
        return Ok(None);
    }
    if inspection.schema {
        let slot = target.slot();
        let what = format!("the relay {slot} has polling triggers but no row in postrider.relay");
        let why = "Postrider's tables were emptied, as by a test suite or a schema-only restore; init records the \
            relay again";
        let problem = FatalProblem::new(Reason::NoSchema, what, why).fix(INIT);
        return Ok(preflight::has_polling_triggers(admin, slot).await?.then_some(problem));
    }
    if preflight::has_polling_schema(admin).await? {
        return Ok(None);
    }
    let commented = format!("select {} and d.description = $1", commented_tables(target));
    if !has_polled && !admin.exists(WHAT, Operation::Relay, &commented, &[COMMENT]).await? {
        return Ok(None);
    }
    let roles =
        "select from pg_roles where rolname in ('postrider_relay', 'postrider_writer', 'postrider_operator')
        having count(*) = 3";
    let roles = if admin.exists(WHAT, Operation::Relay, roles, &[]).await? { " --roles" } else { "" };
    let what = format!("the table postrider.relay does not exist, but the relay {} polled", target.slot());
    let why = "its triggers and pending events were dropped with the schema, and no row has been captured since; the \
        fix polls again and sends every row that is in the outbox (--existing skip sends none); repeat your own grants \
        afterwards";
    let fix = format!("postrider init --source polling --existing publish{roles}");
    Ok(Some(FatalProblem::new(Reason::NoSchema, what, why).fix(fix)))
}
