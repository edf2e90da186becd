//! Deals with processes that crash or freeze while a handler runs. The rules are in `sql/inbox.sql`.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_postgres::types::{ToSql, Type};

use super::claim::Claim;
use super::connect::{BoxError, Connect, Database, describe};
use super::result::StepResult;
use super::{REQUEST_TIMEOUT, Shared};
use crate::error::Error;
use crate::inbox::{Failed, Parameters};

/// An attempt that takes longer than this sends heartbeats.
const SLOW: Duration = Duration::from_secs(1);

/// `postrider.inbox_heartbeat` allows 20 seconds.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// How long a shutdown or the end of a session may be delayed in order to record that a handler has not crashed.
pub(super) const CANCEL_LIMIT: Duration = Duration::from_secs(5);

pub(super) struct Liveness {
    /// The number that identifies this consumer's transactions.
    pub(super) process: i32,
    /// The ids for which the inbox has a note that this consumer has started an attempt.
    noted: Mutex<HashSet<String>>,
}

impl Liveness {
    pub(super) fn new() -> Self {
        Self { process: fastrand::i32(0..), noted: Mutex::default() }
    }

    pub(super) fn noted(&self) -> MutexGuard<'_, HashSet<String>> {
        self.noted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<C: Connect, H> Shared<C, H> {
    /// Makes the attempt count even if the process dies. Returns a result if the handler must not run.
    pub(super) async fn note_start(
        &self,
        database: &mut Database,
        claim: &Claim<'_>,
        alone: bool,
    ) -> Result<Option<StepResult>, Error> {
        let id = claim.id;
        if self.liveness.noted().contains(id) {
            return Ok(None);
        }
        self.set_baseline(database, claim).await?;
        let limit = i32::try_from(self.settings.attempts.max(1)).unwrap_or(i32::MAX);
        let (call, third): (_, (&(dyn ToSql + Sync), _)) = if claim.in_order {
            ("select * from postrider.inbox_start_in_order($1, $2, $3, $4)", (&claim.aggregate, Type::TEXT))
        } else {
            ("select * from postrider.inbox_start_attempt($1, $2, $3, $4)", (&limit, Type::INT4))
        };
        let consumer = self.inbox.consumer();
        let parameters: &Parameters<'_> =
            &[(&consumer, Type::TEXT), (&id, Type::TEXT), third, (&alone, Type::BOOL)];
        let Some(row) = self.fallbacks.optional(database.call(call, parameters).await)? else {
            return Ok(None);
        };
        Ok(match row.try_get("verdict")? {
            "alone" => Some(StepResult::Suspect),
            "defer" => Some(StepResult::Behind),
            "exhausted" => {
                let counted =
                    Failed { attempts: row.try_get("attempts")?, first_at: row.try_get("first_failed_at")? };
                Some(StepResult::Crashed(row.try_get("last_error")?, counted))
            }
            _ => {
                self.liveness.noted().insert(id.to_owned());
                None
            }
        })
    }

    pub(super) async fn cancel_note(&self, database: &mut Database, id: &str) -> Result<(), Error> {
        if self.liveness.noted().contains(id) {
            let call = "select postrider.inbox_cancel_attempt($1, $2)::text";
            self.fallbacks.optional(
                database.call(call, &[(&self.inbox.consumer(), Type::TEXT), (&id, Type::TEXT)]).await,
            )?;
            self.liveness.noted().remove(id);
        }
        Ok(())
    }

    /// Keeps the handlers that a session has aborted from being counted as crashes.
    pub(super) async fn cancel_notes(&self) {
        let ids = self.liveness.noted().clone();
        if ids.is_empty() {
            return;
        }
        let cancel = async {
            let mut database = self.database().await?;
            for id in &ids {
                self.cancel_note(&mut database, id).await?;
            }
            Ok::<_, BoxError>(())
        };
        if let Err(error) = timeout(CANCEL_LIMIT, cancel).await.unwrap_or_else(|late| Err(late.into())) {
            tracing::warn!("an interrupted handler may count as an attempt: {}", describe(&*error));
        }
    }

    /// Runs beside an attempt. Shows that this process is alive, and ends the sessions of a frozen one that
    /// blocks it.
    pub(super) async fn send_heartbeats(&self) -> Infallible {
        sleep(SLOW).await;
        let mut idle = None;
        loop {
            let beat = timeout(REQUEST_TIMEOUT, Box::pin(self.heartbeat(&mut idle))).await;
            if let Err(error) = beat.unwrap_or_else(|late| Err(late.into())) {
                tracing::warn!("cannot check for frozen consumers: {}", describe(&*error));
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    pub(super) async fn heartbeat(&self, idle: &mut Option<Database>) -> Result<(), BoxError> {
        let mut database = match idle.take() {
            Some(database) => database,
            None => self.database().await?,
        };
        let call = "select count(pg_terminate_backend(pid)) from postrider.inbox_heartbeat($1) as pid";
        let row =
            self.fallbacks.optional(database.call(call, &[(&self.liveness.process, Type::INT4)]).await)?;
        if let Some(sessions @ 1..) = row.map(|row| row.try_get::<_, i64>(0)).transpose()? {
            tracing::warn!(sessions, "terminated the database sessions of a frozen consumer");
        }
        *idle = Some(database);
        Ok(())
    }
}
