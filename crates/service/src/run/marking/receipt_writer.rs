//! Stores the keys of sent rows before their events are acknowledged, so that the rows are marked even after a crash.
//!
//! The [`Gate`] decides what is written when. This file performs its writes.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use postrider_postgres::{Admin, Error, RelayTarget, Server, marking};
use postrider_relay::{KeyColumns, SentRow, Watermark};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::gate::Gate;
use crate::run::reuse_or_connect;

/// How long delivery waits for [`marking::prepare`]. The marker repeats that work.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(3);
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// A running step. It returns the connection for reuse, and the keys of the tables if it has read them.
type Step = LocalBoxFuture<'static, Result<(Option<Admin>, Vec<KeyColumns>), Error>>;

/// The receipts of one session. The default value lets every watermark pass, as is right if marking is off.
#[derive(Default)]
pub(in crate::run) struct ReceiptWriter {
    session: Option<(Server, RelayTarget)>,
    connection: Option<Admin>,
    /// The state machine does not know the tables' keys yet.
    lacks_keys: bool,
    pub(in crate::run) gate: Gate<SentRow, Watermark>,
    running: Option<Step>,
    error: Option<String>,
}

impl ReceiptWriter {
    /// `target` has all tables that the session reads.
    pub(super) fn new(server: Server, target: RelayTarget) -> Self {
        Self { session: Some((server, target)), lacks_keys: true, ..Self::default() }
    }

    /// Whether the relay may begin to read events, from the source or from the quarantine table.
    pub(in crate::run) fn is_prepared(&self) -> bool {
        !self.lacks_keys
    }

    /// Why the last step has failed, if it has.
    pub(in crate::run) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Performs the next step, or waits forever if there is none. A step that fails is repeated by the next call. Cancel safe.
    ///
    /// The first step returns the keys of the tables, for the state machine.
    pub(in crate::run) async fn next(&mut self) -> Vec<KeyColumns> {
        if self.running.is_none() {
            self.running = self.start();
        }
        let Some(step) = &mut self.running else { return std::future::pending().await };
        let result = step.await;
        self.running = None;
        self.gate.end_write(result.is_ok());
        match result {
            Ok((connection, keys)) => {
                (self.connection, self.lacks_keys, self.error) = (connection, false, None);
                keys
            }
            Err(error) => {
                let text = format!("the sent rows cannot be recorded, so no event is acknowledged: {error}");
                if self.error.as_ref() != Some(&text) {
                    warn!("{text}");
                }
                self.error = Some(text);
                Vec::new()
            }
        }
    }

    fn start(&mut self) -> Option<Step> {
        let (server, target) = self.session.as_ref()?;
        let (lacks_keys, has_failed) = (self.lacks_keys, self.error.is_some());
        let rows = if lacks_keys { Vec::new() } else { self.gate.begin_write()?.to_vec() };
        let (server, target, connection) = (server.clone(), target.clone(), self.connection.take());
        let step = async move {
            if has_failed {
                sleep(FAILURE_PAUSE).await;
            }
            let admin = reuse_or_connect(connection, &server).await?;
            if lacks_keys {
                return Box::pin(prepare(admin, &target)).await;
            }
            marking::require_receipts(&admin).await?;
            marking::write_receipts(&admin, target.slot(), &rows).await?;
            Ok((Some(admin), Vec::new()))
        };
        Some(Box::pin(step))
    }
}

async fn prepare(admin: Admin, target: &RelayTarget) -> Result<(Option<Admin>, Vec<KeyColumns>), Error> {
    let keys = marking::key_columns(&admin, target).await?;
    let result = timeout(PREPARE_TIMEOUT, marking::prepare(&admin, target)).await;
    debug!(?result, "prepared the marking of published rows");
    Ok((matches!(result, Ok(Ok(()))).then_some(admin), keys))
}
