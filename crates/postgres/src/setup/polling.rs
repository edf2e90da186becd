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
        let inspection = self
            .install_schema(Component::Polling(target), target, init_command(backfill), on_progress)
            .await?;
        if inspection.record.is_some() && inspection.source().kind() == Source::Wal {
            Box::pin(self.switch_to_polling(target, &inspection, on_progress)).await?;
        } else {
            let step =
                Planned { present: has_triggers(&inspection, target), ..start_polling(target, Lsn(0)) };
            let backfill = backfill.filter(|_| inspection.record.is_none());
            self.capture(target, Some(&step), backfill).await?;
            on_progress(step.progress());
        }
        self.check_polling(target, false).await.map(drop)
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
            (Err(error), Some(step)) => Err(self.with_owner_hint(error, step, init_command(backfill)).await),
            (result, _) => result,
        }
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
fn init_command(backfill: Option<&Backfill>) -> &'static str {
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
