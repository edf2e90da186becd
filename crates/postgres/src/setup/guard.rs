//! Installs the guard of each outbox table: two triggers that keep a transaction from changing an event that it has inserted,
//! or a scheduled one that is not due yet.
//!
//! Their functions are in `sql/schema.sql`. Each relay has its own triggers, because its mapping decides which columns matter.

use std::collections::{BTreeMap, BTreeSet};

use postrider_relay::filter_spellings;
use tokio_postgres::types::Type;

use super::apply::apply;
use super::plan::{Needs, Planned};
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::schema_version::INIT;
use crate::source::wal::progress::Progress;
use crate::sql::quote::{comma_list, literal};
use crate::sql::target::{RelayTarget, TableName};

const WHAT: &str = "look for the guards of the outbox tables";

/// The longest identifier.
const NAME_BYTES_MAX: usize = 63;

/// What a table has of a relay's guard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    NoTable,
    Missing,
    /// It lacks a mapped column or the due time, or exempts rows by a filter that is no longer configured.
    Incomplete,
    /// It differs from the configuration in another way, and misses no change.
    Outdated,
    /// An administrator has turned it off, which `init` respects.
    Disabled,
    Current,
    /// The relay does not read the table, and the current role may drop the triggers.
    Unneeded,
}

struct Guard {
    table: TableName,
    state: State,
    is_partitioned: bool,
}

/// The names of the triggers on UPDATE and on INSERT. They need no quotes.
fn trigger_names(slot: &str) -> [String; 2] {
    ["guard", "note"].map(|kind| format!("postrider_{kind}_{slot}").chars().take(NAME_BYTES_MAX).collect())
}

/// The argument that says where a row has its due time, if the tables can have one.
fn due_argument(target: &RelayTarget) -> Option<String> {
    let has_standard_table = target.tables().contains(&TableName::default_outbox());
    let sources: BTreeSet<_> = target.due.split('|').chain(has_standard_table.then_some("due_at")).collect();
    let paths: Vec<Vec<_>> = sources
        .into_iter()
        .filter(|source| !source.is_empty())
        .map(|source| source.split("->").map(|step| step.strip_prefix('>').unwrap_or(step)).collect())
        .collect();
    let time = Some(&*target.mapping.occurred_at.column)
        .filter(|column| !column.is_empty() && !column.contains("::"));
    // With marking, the condition of the trigger is another one, and only its arguments are compared.
    let due = serde_json::json!({"paths": paths, "time": time, "marks": target.marking.is_some()});
    (!paths.is_empty()).then(|| serde_json::json!({"due": due}).to_string())
}

/// The condition of the trigger on UPDATE. It cannot test the due column, whose type could then no longer be altered.
fn condition(target: &RelayTarget) -> String {
    const MAY_BE_NEW: &str =
        "pg_catalog.current_setting('postrider.has_event', true) = 'on' and pg_catalog.age(old.xmin) <= 0";
    const GUARDS_TIMERS: &str =
        "pg_catalog.current_setting('postrider.correct_timers', true) is distinct from 'on'";
    match (due_argument(target), &target.marking) {
        (None, _) => MAY_BE_NEW.to_owned(),
        (Some(_), None) => format!("{MAY_BE_NEW} or {GUARDS_TIMERS}"),
        (Some(_), Some(_)) => {
            format!(
                "{MAY_BE_NEW} or {GUARDS_TIMERS} and postrider.has_taken_over({})",
                literal(target.slot())
            )
        }
    }
}

/// The arguments of the trigger on UPDATE. They are the [`due_argument`], the columns that decide whether, when and as what a row
/// is sent, and any filters as a JSON object. The columns that marking writes are not part of an event.
fn arguments(target: &RelayTarget) -> Vec<String> {
    let mut filters = BTreeMap::<_, BTreeSet<_>>::new();
    // A row that was marked in the inserting transaction is still sent.
    for (column, value) in
        target.filters.iter().filter(|(column, _)| target.marked_columns().all(|it| it != column))
    {
        filters.entry(column).or_default().extend(filter_spellings(value));
    }
    let filters = (!filters.is_empty()).then(|| serde_json::json!({"only": filters}).to_string());
    let all = target.mapped_columns.iter().chain(&target.columns).map(String::as_str);
    let all = all.chain(target.tables().contains(&TableName::default_outbox()).then_some("due_at"));
    let is_guarded = |name: &&str| !name.is_empty() && target.marked_columns().all(|marked| marked != *name);
    let columns = all.filter(is_guarded).collect::<BTreeSet<_>>().into_iter().map(str::to_owned);
    due_argument(target).into_iter().chain(columns).chain(filters).collect()
}

async fn describe(
    admin: &Admin,
    slot: &str,
    tables: &[TableName],
    columns: &[String],
) -> Result<Vec<Guard>, Error> {
    let (schemas, names): (Vec<_>, Vec<_>) = tables.iter().map(|name| (&name.schema, &name.table)).unzip();
    let [on_update, on_insert] = trigger_names(slot);
    let parameters: [Parameter<'_>; 5] = [
        (&schemas, Type::TEXT_ARRAY),
        (&names, Type::TEXT_ARRAY),
        (&on_update, Type::TEXT),
        (&on_insert, Type::TEXT),
        (&columns, Type::TEXT_ARRAY),
    ];
    let statement = include_str!("guard/describe.sql");
    let rows = admin.query_within(WHAT, Operation::Create, QUERY_TIMEOUT, statement, &parameters).await?;
    let guards = rows.iter().map(|row| {
        let holds = |column: &str| row.get::<_, bool>(column);
        let state = if !holds("is_listed") {
            State::Unneeded
        } else if !holds("exists") {
            State::NoTable
        } else if !holds("is_guarded") {
            State::Missing
        } else if holds("is_disabled") {
            State::Disabled
        } else if holds("has_arguments") {
            State::Current
        } else if holds("misses_changes") {
            State::Incomplete
        } else {
            State::Outdated
        };
        let table = TableName { schema: row.get("schema"), table: row.get("name") };
        Guard { table, state, is_partitioned: holds("is_partitioned") }
    });
    Ok(guards.collect())
}

impl Guard {
    fn step(&self, slot: &str, condition: &str, columns: &[String]) -> Planned {
        let (table, [on_update, on_insert]) = (&self.table, trigger_names(slot));
        let (object, sql) = if self.state == State::Unneeded {
            let drop = |name: &str| format!("drop trigger if exists {name} on {table}");
            (
                format!("removal of the guard of {table}"),
                format!("{};\n{}", drop(&on_update), drop(&on_insert)),
            )
        } else {
            // An AFTER trigger sees the work of the application's triggers, but not an update that moves a row.
            let time = if self.is_partitioned { "before" } else { "after" };
            let sql = format!(
                "create or replace trigger {on_insert} after insert on {table} for each row
  when (postrider.note_event()) execute function postrider.refuse_changed_event();
create or replace trigger {on_update} {time} update on {table} for each row
  when ({condition})
  execute function postrider.refuse_changed_event({})",
                comma_list(columns.iter().map(|column| literal(column)))
            );
            (format!("guard of {table}"), sql)
        };
        let present = matches!(self.state, State::Current | State::Disabled);
        Planned { object, present, sql, needs: Needs::Tables(vec![table.clone()]) }
    }
}

/// Lists a step for each outbox table, after those for the tables that the relay no longer reads.
pub async fn plan(admin: &Admin, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
    let columns = arguments(target);
    let mut guards = describe(admin, target.slot(), target.tables(), &columns).await?;
    guards.sort_by_key(|guard| guard.state != State::Unneeded);
    Ok(guards.iter().map(|guard| guard.step(target.slot(), &condition(target), &columns)).collect())
}

/// Lists the steps that create the guards which now exist and are enabled.
pub(super) async fn working(admin: &Admin, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
    let columns = arguments(target);
    let mut guards = describe(admin, target.slot(), target.tables(), &columns).await?;
    guards.retain(|guard| matches!(guard.state, State::Current | State::Outdated | State::Incomplete));
    Ok(guards.iter().map(|guard| guard.step(target.slot(), &condition(target), &columns)).collect())
}

/// Runs a step of the [`plan`] in a transaction of its own, so that only one table is locked at a time.
pub async fn install(admin: &Admin, step: &Planned) -> Result<Progress, Error> {
    apply(admin, std::slice::from_ref(step), INIT).await?;
    Ok(step.clone().progress())
}

/// Drops the guards of a retired relay from the tables that the current role owns.
pub async fn remove(admin: &Admin, slot: &str) -> Result<(), Error> {
    for guard in describe(admin, slot, &[], &[]).await? {
        install(admin, &guard.step(slot, "", &[])).await?;
    }
    Ok(())
}

/// Lists the outbox tables without a working guard. A schema of an earlier release has no guards, and no such problem.
pub async fn problems(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    let function =
        "select from pg_proc where pronamespace = to_regnamespace('postrider') and proname = 'note_event'";
    if !admin.exists(WHAT, Operation::Relay, function, &[]).await? {
        return Ok(Vec::new());
    }
    let [on_update, on_insert] = trigger_names(target.slot());
    let guards = describe(admin, target.slot(), target.tables(), &arguments(target)).await?;
    let problems = guards.into_iter().filter_map(|Guard { table, state, .. }| {
        let (what, fix) = match state {
            State::Missing => (format!("{table} has no guard"), INIT.to_owned()),
            State::Incomplete => {
                (format!("the guard of {table} was created for other columns or filters"), INIT.to_owned())
            }
            State::Disabled => (
                format!("the guard of {table} is disabled"),
                format!("alter table {table} enable trigger {on_update}, enable trigger {on_insert}"),
            ),
            _ => return None,
        };
        let why = "if a transaction changes an event after inserting it, or a scheduled one, consumers get the old content";
        Some(FatalProblem::new(Reason::NoSchema, what, why).fix(fix))
    });
    Ok(problems.collect())
}
