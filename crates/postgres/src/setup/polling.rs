//! Sets up the polling source, and repairs its triggers and gaps.

use std::time::Duration;

use postrider_relay::Lsn;

use super::plan::{Component, Needs, Planned};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::coverage::{Mode, table_array};
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;
use crate::source::backfill::Backfill;
use crate::source::wal::progress::Progress;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// Writers queue behind a lock request. The timeout is also below the default `deadlock_timeout`, so that a deadlock
/// normally cancels this transaction and not the application's. The other settings release the locks if this
/// process freezes or dies; some platforms do not support the last.
const LOCK_SETTINGS: &str =
    "set local lock_timeout = '700ms'; set local idle_in_transaction_session_timeout = '10s';
     do $$ begin set local client_connection_check_interval = '1s'; exception when others then null; end $$";
const LOCK_ATTEMPTS: u32 = 5;
const LOCK_PAUSE: Duration = Duration::from_millis(300);

impl Admin {
    /// Lists the steps of [`Self::init_polling`] without running them.
    pub async fn polling_plan(&self, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
        let mut plan = self.plan(Component::Polling(target)).await?;
        let present = has_triggers(&self.inspect(target).await?, target);
        plan.push(Planned { present, ..start_polling(target, Lsn(0)) });
        Ok(plan)
    }

    /// Installs, upgrades or repairs the polling source. A relay that reads the WAL is switched to it. `backfill`
    /// selects existing rows to send first, and applies only to a new relay.
    pub async fn init_polling(
        &self,
        target: &RelayTarget,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        // A relay whose table or row in `postrider.poller` is missing cannot be inspected until that is restored.
        if self.source(target.slot()).await? == Source::Polling && !self.has_poller_row(target).await? {
            self.install(Component::Polling(target), init_command(backfill), &mut |_| {}).await?;
            self.capture(target, Some(&start_polling(target, Lsn(0))), None).await?;
        }
        let inspection = self
            .install_schema(Component::Polling(target), target, init_command(backfill), on_progress)
            .await?;
        if inspection.record.is_some() && inspection.source().kind() == Source::Wal {
            let is_lost =
                inspection.check_slot(target).is_err_and(|problem| problem.reason != Reason::SlotKind);
            return Box::pin(self.switch_to_polling(target, is_lost, on_progress)).await;
        }
        let step = Planned { present: has_triggers(&inspection, target), ..start_polling(target, Lsn(0)) };
        self.capture(target, Some(&step), backfill.filter(|_| inspection.record.is_none())).await?;
        on_progress(step.progress());
        self.check_polling(target, false).await.map(drop)
    }

    async fn has_poller_row(&self, target: &RelayTarget) -> Result<bool, Error> {
        let row = "select from postrider.poller where slot = $1";
        Ok(self.has_own_table("poller").await?
            && self.exists("look for the relay", Operation::Create, row, &[target.slot()]).await?)
    }

    /// Restores the triggers if necessary, and captures the rows of all gaps.
    pub(super) async fn recover_polling(
        &self,
        target: &RelayTarget,
        backfill: &Backfill,
    ) -> Result<(), Error> {
        // Only the tables' owner can restore a trigger, while the relay's role can copy rows.
        if self.inspect(target).await?.check(target).is_err() {
            // This has its own transaction, so that its table locks are not held during the copy.
            self.capture(target, Some(&start_polling(target, Lsn(0))), None).await?;
        }
        self.capture(target, None, Some(backfill)).await
    }

    /// Runs `step` and the backfill in one transaction, so that each row is captured by exactly one of them.
    async fn capture(
        &self,
        target: &RelayTarget,
        step: Option<&Planned>,
        backfill: Option<&Backfill>,
    ) -> Result<(), Error> {
        let work = || async move {
            if backfill.is_some() {
                self.lock_relay_row(target).await?;
            }
            if let Some(step) = step {
                self.run_step(step).await?;
            }
            if let Some(backfill) = backfill {
                self.coverage(target, Mode::Record).await?;
                self.capture_rows(target, &self.select_rows(target, backfill).await?).await?;
            }
            Ok(())
        };
        match (self.pausing_writers(work).await, step) {
            (Err(Error::Stop(problem)), Some(step)) if problem.reason == Reason::Rights => {
                Err(self.explain_refused_trigger(*problem, target, step, init_command(backfill)).await?)
            }
            (result, _) => result,
        }
    }

    /// A role that has become the owner of the tables still needs the privilege to use the trigger functions.
    async fn explain_refused_trigger(
        &self,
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
        let Some(grant) =
            self.query("look up privileges", Operation::Create, &lacks_execute, &[]).await?.pop()
        else {
            return Ok(self.with_owner_hint(problem.into(), step, command).await);
        };
        "this role owns the outbox but may not attach the trigger; run the fix as the owner of the functions, then repeat \
         this command"
            .clone_into(&mut problem.why);
        problem.cure = vec![grant.get(0)];
        Ok(problem.into())
    }

    pub(super) async fn lock_relay_row(&self, target: &RelayTarget) -> Result<(), Error> {
        let lock = "select from postrider.relay where slot = $1 for update";
        self.execute("lock the relay's record", Operation::Relay, lock, target.slot()).await.map(drop)
    }

    /// Runs `work` in a transaction that may lock outbox tables. It yields to the application and tries again.
    pub(super) async fn pausing_writers<F>(&self, work: impl Fn() -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<(), Error>>,
    {
        let what = "change the relay's source";
        let mut attempt = 1;
        loop {
            self.begin(what).await?;
            self.batch(what, Operation::Create, LOCK_SETTINGS).await?;
            let Err(error) = Box::pin(work()).await else { return self.end(what, "commit").await };
            // If the rollback fails, the connection is gone and the server rolls back.
            let _ = self.end(what, "rollback").await;
            if !error.is_conflict() {
                return Err(error);
            }
            if attempt == LOCK_ATTEMPTS {
                let why = "open transactions are using the outbox, or a manual or anti-wraparound vacuum is; nothing was \
                    changed; run the command again when they have ended";
                return Err(FatalProblem::new(Reason::OpenTransactions, error.to_string(), why).into());
            }
            attempt += 1;
            tokio::time::sleep(LOCK_PAUSE).await;
        }
    }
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
