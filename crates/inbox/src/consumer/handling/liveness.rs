//! Deals with processes that crash while a handler runs. The rules are in `sql/inbox.sql`.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::select;
use tokio_postgres::types::Type;

use super::baseline::set_baseline;
use super::claim::Claim;
use super::result::StepResult;
use crate::consumer::deadlines::connections::Connections;
use crate::consumer::deadlines::loan::Loan;
use crate::consumer::errors::{BoxError, Unanswered, describe};
use crate::consumer::stop::Stop;
use crate::inbox::{Inbox, Parameters};

/// How long a shutdown may be delayed in order to record that a handler has not crashed.
pub(crate) const CANCEL_LIMIT: Duration = Duration::from_secs(5);

/// Notes the start of attempts in the inbox, so that a crash counts as a failure.
pub(crate) struct Liveness {
    inbox: Inbox,
    connections: Arc<Connections>,
    stop: Stop,
    /// The ids for which the inbox has a note that this consumer has started an attempt.
    noted: Mutex<HashSet<String>>,
}

impl Liveness {
    pub(crate) fn new(inbox: &Inbox, connections: &Arc<Connections>, stop: &Stop) -> Self {
        Self {
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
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
        let call = "select * from postrider.inbox_start_in_order($1, $2, $3, $4)";
        let consumer = self.inbox.consumer();
        let parameters: &Parameters<'_> = &[
            (&consumer, Type::TEXT),
            (&id, Type::TEXT),
            (&claim.aggregate, Type::TEXT),
            (&alone, Type::BOOL),
        ];
        let row = loan.call_impatiently(call, parameters).await?;
        Ok(match row.try_get("verdict")? {
            "alone" => Some(StepResult::Suspect),
            "defer" => Some(StepResult::Behind),
            "exhausted" => Some(StepResult::Crashed(row.try_get("last_error")?)),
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
            let call = "select postrider.inbox_cancel_attempt($1, $2)::text";
            loan.call(call, &[(&self.inbox.consumer(), Type::TEXT), (&id, Type::TEXT)]).await?;
            self.forget(id);
        }
        Ok(())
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
