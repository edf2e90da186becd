//! Starts a session: takes the slot, and records the start and the tables that the session reads.

use std::collections::VecDeque;
use std::time::Duration;

use postrider_relay::Lsn;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{SLOT_POLL, Session, SlotStream, TABLES_CHANGED};
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::replication::ReplicationConnection;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::{Coverage, Mode};
use crate::preflight::{self, relay_row};
use crate::source::wal::diagnose::classify_error;
use crate::source::wal::read_position::ReadPosition;
use crate::source::wal::receiver::Receiver;
use crate::source::wal::streamed::StreamedTransactions;
use crate::source::wal::streamed::definitions::Scope;
use crate::source::wal::visibility::VisibilityGate;
use crate::source::wal::walsender::{Protocol, Walsender};
use crate::source::wal::watchdog::StreamWatchdog;
use crate::sql::target::RelayTarget;

impl SlotStream {
    /// Starts to read from the server that `admin` is connected to, at the slot's position or at `delivered` if that is
    /// higher. `delivered` must come from `start_storing_positions`. Call `preflight::check` first.
    ///
    /// `report_every` is the interval of idle status updates. It is capped at a quarter of `wal_sender_timeout`.
    pub async fn resume(
        admin: &Admin,
        target: &RelayTarget,
        report_every: Duration,
        delivered: Lsn,
        protocol: Protocol,
    ) -> Result<SlotStream, Error> {
        let mut inspection = preflight::inspect(admin, target).await?;
        let server_limit = inspection.wal_sender_timeout;
        let report_every = server_limit.map_or(report_every, |limit| report_every.min(limit / 4));
        let start = inspection.slot_position().is_some_and(|slot| slot < delivered).then_some(delivered);
        let connection = watch::Sender::new(admin.clone());
        let outboxes = followed_oids(inspection.coverage.as_ref());
        let scope = Scope::new(admin, target, inspection.coverage.as_ref(), delivered);
        let (protocol, streamed, initial_obstacle) =
            match StreamedTransactions::prepare(protocol, &connection, scope).await {
                Ok(streamed) => (protocol, streamed, None),
                Err(obstacle) => (Protocol::AtCommit, None, Some(obstacle)),
            };
        let walsender = open(admin, target, start.unwrap_or_default(), protocol).await?;
        let receiver = Receiver::spawn(walsender, report_every, streamed, target.row_bytes_max);
        let statement = relay_row::opened(&inspection);
        admin.execute("record the start", Operation::Relay, &statement, target.slot()).await?;
        preflight::record_coverage(admin, target, &mut inspection, Mode::Stream).await?;
        let followed = followed_oids(inspection.coverage.as_ref());
        if protocol != Protocol::AtCommit && followed.iter().any(|oid| !outboxes.contains(oid)) {
            return Err(Error::Outage(TABLES_CHANGED.into()));
        }
        let mut stream = SlotStream {
            receiver,
            visibility: VisibilityGate::default(),
            position: ReadPosition::new(delivered),
            watchdog: StreamWatchdog::new(server_limit),
            session: Session {
                connection,
                target: target.clone(),
                report_every,
                coverage: inspection.coverage,
                initial_obstacle,
            },
            ended: None,
            unread: VecDeque::new(),
            replacement: None,
        };
        stream.visibility.watch_commits(admin, &inspection.standbys);
        if let Some(start) = start {
            tracing::info!("resuming at {start}, because the slot is behind what was delivered");
            timeout(QUERY_TIMEOUT, stream.move_slot_to(start)).await.unwrap_or(Ok(()))?;
        }
        Ok(stream)
    }

    /// Acknowledges the start of the stream and waits until the slot shows it, because the quarantine expects every
    /// transaction after the slot's position to be sent. If the walsender has exited, the stream will say why.
    async fn move_slot_to(&self, start: Lsn) -> Result<(), Error> {
        loop {
            let inspection = preflight::inspect(&self.session.admin(), &self.session.target).await?;
            if inspection.slot_holder() != Some(self.walsender_pid())
                || inspection.slot_position() >= Some(start)
            {
                return Ok(());
            }
            self.receiver.status().acknowledge(start);
            sleep(SLOT_POLL).await;
        }
    }
}

/// The OIDs of the tables that a session with this coverage follows.
fn followed_oids(coverage: Option<&Coverage>) -> Vec<u32> {
    coverage.into_iter().flat_map(Coverage::followed_tables).map(|table| table.oid).collect()
}

/// Logs in and starts the session's first walsender.
async fn open(
    admin: &Admin,
    target: &RelayTarget,
    start: Lsn,
    protocol: Protocol,
) -> Result<Walsender, Error> {
    let opening = async {
        let connection = ReplicationConnection::open(admin).await?;
        Walsender::start(connection, target, start, protocol).await
    };
    match timeout(admin.0.server.connect_timeout, opening).await {
        Ok(Ok(walsender)) => Ok(walsender),
        Ok(Err(error)) => Err(classify_error(admin, target, &error, None).await),
        Err(_) => Err(Error::Outage("start the slot stream: no answer in time".into())),
    }
}
