//! Sets up and repairs the polling source.

use postrider_relay::Lsn;

use super::apply::{self, install_schema, run_step, with_owner_hint};
use super::component::Component;
use super::locks::{LOCK, pausing_writers};
use super::plan::{self, Needs, Planned};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::coverage::{Mode, table_array};
use crate::preflight::inspect::Inspection;
use crate::preflight::recorded_relays::{Intent, RecordedRelays};
use crate::preflight::source_kind::Source;
use crate::source::backfill::Backfill;
use crate::source::wal::progress::Progress;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

/// Lists the steps of `init` for polling without running them.
pub async fn polling_plan(admin: &Admin, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
    let mut plan = plan::steps(admin, Component::Relay(target, Source::Polling)).await?;
    let present = has_triggers(&preflight::inspect(admin, target).await?, target);
    plan.push(Planned { present, ..start_polling(target, Lsn(0)) });
    Ok(plan)
}

/// Installs or upgrades the schema for polling, and inspects the relay.
pub(super) async fn install_polling_schema(
    admin: &Admin,
    target: &RelayTarget,
    backfill: Option<&Backfill>,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<Inspection, Error> {
    // A relay whose table or row in `postrider.poller` is missing cannot be inspected until that is restored.
    if preflight::source(admin, target.slot()).await? == Source::Polling
        && !has_poller_row(admin, target).await?
    {
        apply::install(admin, Component::Relay(target, Source::Polling), init_command(backfill), &mut |_| {})
            .await?;
        capture(admin, target, Some(&start_polling(target, Lsn(0))), None).await?;
    }
    install_schema(
        admin,
        Component::Relay(target, Source::Polling),
        target,
        init_command(backfill),
        on_progress,
    )
    .await
}

/// Creates or repairs the triggers of a relay that is new or already polls.
pub(super) async fn install_triggers(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    backfill: Option<&Backfill>,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    let step = Planned { present: has_triggers(inspection, target), ..start_polling(target, Lsn(0)) };
    capture(admin, target, Some(&step), backfill.filter(|_| inspection.record.is_none())).await?;
    on_progress(step.progress());
    preflight::check_polling(admin, target, false).await.map(drop)
}

async fn has_poller_row(admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
    let row = include_str!("polling/find_poller.sql");
    Ok(preflight::has_own_table(admin, "poller").await?
        && admin.exists("look for the relay", Operation::Create, row, &[target.slot()]).await?)
}

/// Restores the triggers if necessary, and captures the rows of all gaps.
pub(super) async fn recover_polling(
    admin: &Admin,
    target: &RelayTarget,
    backfill: &Backfill,
) -> Result<(), Error> {
    // Only the tables' owner can restore a trigger, while the relay's role can copy rows.
    if preflight::inspect(admin, target).await?.check(target).is_err() {
        // This has its own transaction, so that its table locks are not held during the copy.
        capture(admin, target, Some(&start_polling(target, Lsn(0))), None).await?;
    }
    capture(admin, target, None, Some(backfill)).await
}

/// Runs `step` and the backfill in one transaction, so that each row is captured by exactly one of them.
async fn capture(
    admin: &Admin,
    target: &RelayTarget,
    step: Option<&Planned>,
    backfill: Option<&Backfill>,
) -> Result<(), Error> {
    let work = || async move {
        if step.is_some_and(|step| !step.present) {
            // Another service may be setting up a relay of the same name at this moment.
            admin.batch("lock the set-up", Operation::Create, LOCK).await?;
            RecordedRelays::read(admin, target).await?.compare(target, Intent::SetUp)?;
        }
        if backfill.is_some() {
            lock_relay_row(admin, target).await?;
        }
        if let Some(step) = step {
            run_step(admin, step).await?;
        }
        if let Some(backfill) = backfill {
            preflight::coverage(admin, target, Mode::Record).await?;
            source::capture_rows(admin, target, &source::select_rows(admin, target, backfill).await?).await?;
        }
        Ok(())
    };
    match (pausing_writers(admin, work).await, step) {
        (Err(Error::Stop(problem)), Some(step)) if problem.reason == Reason::Rights => {
            Err(explain_refused_trigger(admin, *problem, target, step, init_command(backfill)).await?)
        }
        (result, _) => result,
    }
}

/// A role that has become the owner of the tables still needs the privilege to use the trigger functions.
async fn explain_refused_trigger(
    admin: &Admin,
    mut problem: FatalProblem,
    target: &RelayTarget,
    step: &Planned,
    command: &str,
) -> Result<Error, Error> {
    let lacks_execute = format!(
        "select format('grant execute on function postrider.capture, postrider.finish_capture to %I', current_user)
         from pg_proc p join pg_namespace n on n.oid = p.pronamespace and n.nspname = 'postrider'
         where p.proname = 'capture' and not has_function_privilege(p.oid, 'execute') and not exists (
           select from unnest({}) t (name) join pg_namespace s on s.nspname = (parse_ident(t.name))[1]
           join pg_class c on c.relnamespace = s.oid and c.relname = (parse_ident(t.name))[2]
           where not pg_has_role(c.relowner, 'usage'))",
        table_array(target)
    );
    let Some(grant) = admin.query("look up privileges", Operation::Create, &lacks_execute, &[]).await?.pop()
    else {
        return Ok(with_owner_hint(admin, problem.into(), step, command).await);
    };
    "this role owns the outbox but may not attach the trigger; run the fix as the owner of the functions, then repeat \
     this command"
        .clone_into(&mut problem.why);
    problem.cure = vec![grant.get(0)];
    Ok(problem.into())
}

pub(super) async fn lock_relay_row(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let lock = include_str!("polling/lock_record.sql");
    admin.execute("lock the relay's record", Operation::Relay, lock, target.slot()).await.map(drop)
}

/// The step that creates the triggers. Positions will be higher than `above`.
pub(super) fn start_polling(target: &RelayTarget, above: Lsn) -> Planned {
    Planned {
        object: format!("polling triggers of {}", target.slot()),
        present: false,
        sql: format!(
            "select postrider.start_polling({}, {}, '{above}')",
            literal(target.slot()),
            table_array(target)
        ),
        needs: Needs::Tables(target.tables_with_command()),
    }
}

/// The command to suggest after a failure. A plain `postrider init` would set up the WAL source and skip existing rows.
pub(super) fn init_command(backfill: Option<&Backfill>) -> &'static str {
    match backfill {
        Some(_) => "postrider init --source polling --existing publish",
        None => "postrider init --source polling",
    }
}

fn has_triggers(inspection: &Inspection, target: &RelayTarget) -> bool {
    inspection
        .poller()
        .is_some_and(|poller| poller.check_captures_requests().and(inspection.check(target)).is_ok())
}
