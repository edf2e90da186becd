//! The part of the main loop's state that lasts for one session of the source, and the start and end of that session.

use postrider_postgres::Error;
use postrider_relay::quarantine::task::{TaskId, TaskResult};
use postrider_relay::{KeyColumns, Lsn, Relay};

use super::MainLoop;
use super::broker_record::BrokerRecord;
use super::successor_search::SuccessorSearch;
use crate::run::maintenance::SessionTasks;
use crate::run::marking::receipt_writer::ReceiptWriter;
use crate::run::quarantine_worker::QuarantineWorker;
use crate::run::source::{EventSource, IdScope, NoSession, Session};

pub(super) enum SessionState {
    Starting,
    Open(Box<OpenSession>),
    Closed(NoSession),
}

/// The state that ends with a session. Dropping it cancels its work and closes its connections.
pub(super) struct OpenSession {
    id_scope: IdScope,
    /// The timeline of the transaction being read.
    timeline: Option<u32>,
    /// The source will deliver no more frames in this session.
    pub(super) is_cut_off: bool,
    pub(super) quarantine: QuarantineWorker,
    pub(super) maintenance: SessionTasks,
    pub(super) successor_search: SuccessorSearch,
    pub(super) receipts: ReceiptWriter,
    pub(super) broker_record: BrokerRecord,
}

/// The result of some work of a session.
pub(super) enum SessionEvent {
    ReceiptsWritten(Vec<KeyColumns>),
    TaskFinished(TaskId, Result<TaskResult, Error>),
    /// A standby should take over, for this reason.
    HandoverDue(String),
}

impl SessionState {
    pub(super) fn is_open(&self) -> bool {
        matches!(self, Self::Open(_))
    }

    pub(super) fn as_open(&self) -> Option<&OpenSession> {
        let Self::Open(session) = self else { return None };
        Some(session)
    }

    /// Performs the session's work until some of it has a result. Without a session, this waits forever. Cancel safe.
    pub(super) async fn next(&mut self) -> SessionEvent {
        let Self::Open(session) = self else { return std::future::pending().await };
        let is_prepared = session.receipts.is_prepared();
        tokio::select! {
            biased;
            keys = session.receipts.next() => SessionEvent::ReceiptsWritten(keys),
            (id, result) = session.quarantine.next(), if is_prepared => SessionEvent::TaskFinished(id, result),
            why = session.successor_search.due() => SessionEvent::HandoverDue(why),
            // At a connection limit, the receipt writer must get its connection first.
            never = session.maintenance.run(), if is_prepared => match never {},
        }
    }
}

impl OpenSession {
    pub(super) fn accepts_frames(&self) -> bool {
        self.receipts.is_prepared() && self.receipts.gate.has_room()
    }

    /// Gives the state machine the prefix of the message ids that it generates for the next transaction.
    pub(super) fn on_begin(&mut self, relay: &mut Relay, commit_lsn: Lsn, committed_us: i64) {
        match &self.id_scope {
            IdScope::Cluster { system_identifier, history } => {
                let timeline = history.timeline_at(commit_lsn);
                if self.timeline.replace(timeline) != Some(timeline) {
                    relay.set_server_identity(system_identifier, timeline);
                }
            }
            IdScope::CommitTime => relay.set_server_identity(&committed_us.to_string(), 0),
        }
    }
}

impl<S: EventSource> MainLoop<S> {
    pub(super) fn start_session(&mut self, session: Session) {
        self.session = SessionState::Open(Box::new(OpenSession {
            quarantine: QuarantineWorker::new(&session, self.settings.target.clone()),
            receipts: self.maintenance.marker.start_session(&session),
            maintenance: self.maintenance.start_session(session.server),
            successor_search: SuccessorSearch::default(),
            broker_record: BrokerRecord::new(session.identity, session.broker),
            id_scope: session.id_scope,
            timeline: None,
            is_cut_off: false,
        }));
        self.last_known.source_identity = session.source_identity;
        self.relay.follow_tables(session.tables, &session.routes);
        self.discard_outstanding();
    }

    /// Drops the open session, if there is one. The next session reads its outstanding events again.
    pub(super) fn end_session(&mut self, next: SessionState) {
        if std::mem::replace(&mut self.session, next).is_open() {
            self.maintenance.withdraw_counts();
            self.discard_outstanding();
        }
    }

    /// The state machine and the route guard outlive a session, but their events and watermarks must not.
    fn discard_outstanding(&mut self) {
        self.relay.take_sent_rows();
        self.relay.on_session_start(self.now());
        if let Some(guard) = &mut self.route_guard {
            guard.take_withheld();
        }
    }
}
