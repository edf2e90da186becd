//! Deals with processes that crash or freeze while a handler runs. The rules are in `sql/inbox.sql`.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::select;
use tokio_postgres::types::{ToSql, Type};

use super::baseline::set_baseline;
use super::claim::Claim;
use super::result::StepResult;
use crate::consumer::Settings;
use crate::consumer::errors::{BoxError, Crowded, Unanswered, describe};
use crate::consumer::stop::Stop;
use crate::consumer::telemetry::status::{Health, Problem};
use crate::consumer::watchdog::connections::Connections;
use crate::consumer::watchdog::loan::Loan;
use crate::inbox::{Failed, Inbox, Parameters};

/// How long a shutdown may be delayed in order to record that a handler has not crashed.
pub(crate) const CANCEL_LIMIT: Duration = Duration::from_secs(5);

/// Notes the start of attempts in the inbox, so that a crash counts as a failure.
pub(crate) struct Liveness {
    settings: Arc<Settings>,
    inbox: Inbox,
    connections: Arc<Connections>,
    health: Health,
    stop: Stop,
    /// The ids for which the inbox has a note that this consumer has started an attempt.
    noted: Mutex<HashSet<String>>,
}

impl Liveness {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        inbox: &Inbox,
        connections: &Arc<Connections>,
        health: &Health,
        stop: &Stop,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
            health: health.clone(),
            stop: stop.clone(),
            noted: Mutex::default(),
        }
    }

    /// Makes the attempt count even if the process dies. Returns a result if the handler must not run.
    pub(crate) async fn note_start(
        &self,
        loan: &mut Loan<'_>,
        claim: &Claim<'_>,
        alone: bool,
    ) -> Result<Option<StepResult>, BoxError> {
        let id = claim.id;
        if self.noted().contains(id) {
            return Ok(None);
        }
        set_baseline(&self.inbox, loan, claim).await?;
        let limit = i32::try_from(self.settings.attempts.max(1)).unwrap_or(i32::MAX);
        let (call, third): (_, (&(dyn ToSql + Sync), _)) = if claim.in_order {
            ("select * from postrider.inbox_start_in_order($1, $2, $3, $4)", (&claim.aggregate, Type::TEXT))
        } else {
            ("select * from postrider.inbox_start_attempt($1, $2, $3, $4)", (&limit, Type::INT4))
        };
        let consumer = self.inbox.consumer();
        let parameters: &Parameters<'_> =
            &[(&consumer, Type::TEXT), (&id, Type::TEXT), third, (&alone, Type::BOOL)];
        let row = loan.call_impatiently(call, parameters).await?;
        Ok(match row.try_get("verdict")? {
            "alone" => Some(StepResult::Suspect),
            "defer" => Some(StepResult::Behind),
            "exhausted" => {
                let counted =
                    Failed { attempts: row.try_get("attempts")?, first_at: row.try_get("first_failed_at")? };
                Some(StepResult::Crashed(row.try_get("last_error")?, counted))
            }
            _ => {
                self.noted().insert(id.to_owned());
                None
            }
        })
    }

    /// Records that the inbox no longer has a note for this id.
    pub(crate) fn forget(&self, id: &str) {
        self.noted().remove(id);
    }

    pub(crate) async fn cancel_note(&self, loan: &mut Loan<'_>, id: &str) -> Result<(), BoxError> {
        if self.noted().contains(id) {
            self.cancel_attempt(loan, id).await?;
            self.forget(id);
        }
        Ok(())
    }

    /// Lets an idle loop notice an outage before it is given messages. Unlike a trial claim, this writes nothing.
    pub(crate) async fn probe_inbox(&self) {
        let id = format!("postrider-inbox: no message {:016x}", fastrand::u64(..));
        let probe = async { self.cancel_attempt(&mut self.connections.borrow().await?, &id).await };
        match probe.await {
            Ok(()) => self.health.note_claim(false),
            Err(error) if error.is::<Crowded>() => {}
            Err(error) => {
                let problem = Problem::database(&*error);
                tracing::warn!("cannot use the database: {}", problem.detail);
                self.health.set_deliveries(Some(&problem));
            }
        }
    }

    async fn cancel_attempt(&self, loan: &mut Loan<'_>, id: &str) -> Result<(), BoxError> {
        let call = "select postrider.inbox_cancel_attempt($1, $2)::text";
        loan.call(call, &[(&self.inbox.consumer(), Type::TEXT), (&id, Type::TEXT)]).await.map(drop)
    }

    /// Keeps the attempts that a session has left unfinished from being counted as crashes.
    pub(crate) async fn cancel_notes(&self, is_running: impl Fn(&str) -> bool) {
        let ids: Vec<_> = self.noted().iter().filter(|id| !is_running(id)).cloned().collect();
        if ids.is_empty() {
            return;
        }
        let cancel = async {
            let mut loan = self.connections.borrow().await?;
            for id in &ids {
                self.cancel_note(&mut loan, id).await?;
            }
            Ok::<_, BoxError>(())
        };
        let result = select! {
            result = cancel => result,
            () = self.stop.requested_for(CANCEL_LIMIT) => Err(Unanswered(CANCEL_LIMIT).into()),
        };
        if let Err(error) = result {
            tracing::warn!("an interrupted handler may count as an attempt: {}", describe(&*error));
        }
    }

    fn noted(&self) -> MutexGuard<'_, HashSet<String>> {
        self.noted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
