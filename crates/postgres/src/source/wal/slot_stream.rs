//! A replication session that yields [`Frame`]s and acknowledges [`Watermark`]s.

mod protocol;

use std::collections::VecDeque;
use std::time::Duration;

use postrider_relay::{FollowedTable, Frame, Lsn, Watermark};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::replication::ReplicationConnection;
use crate::connect::socket::Socket;
use crate::connect::sqlstate::{self, Operation};
use crate::connect::wire::WireError;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::coverage::{Coverage, Mode};
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;
use crate::preflight::standbys::StandbyFacts;
use crate::preflight::{self, relay_row};
use crate::source::wal::receiver::{End, OpenTransaction, Received, Receiver, StreamWatchdog, start_command};
use crate::source::wal::streamed::{Protocol, StreamedTransactions, followed_oids};
use crate::source::wal::visibility::CommitWatcher;
use crate::source::wal::{acknowledged, unsendable};
use crate::sql::checkpoint::Checkpoint;
use crate::sql::quote::{literal, quoted};
use crate::sql::target::RelayTarget;
use protocol::Switching;

/// The pause between two looks at the slot while the walsender is expected to change it.
const SLOT_POLL: Duration = Duration::from_millis(20);
/// More frames than the sockets' buffers hold. A streamed transaction can have any number of rows that are only counted.
const DRAINED_FRAMES_MAX: usize = 500_000;
const TABLES_CHANGED: &str = "the recorded outbox tables have changed";

/// An active stream that holds the slot. Dropping it without [`Self::close`] aborts the session.
///
/// With synchronous replication, the stream pauses before the first change of a transaction until other sessions can see
/// that transaction. It keeps sending status updates meanwhile.
pub struct SlotStream {
    pub(crate) receiver: Receiver,
    admin: Admin,
    target: RelayTarget,
    walsender_pid: i32,
    /// The transaction being received.
    open: Option<OpenTransaction>,
    /// Present while the server uses synchronous replication.
    commits: Option<CommitWatcher>,
    /// The next message, if its transaction was not visible when it arrived. Nothing overtakes it, not even a keepalive.
    held: Option<Received>,
    /// Frames that were read and then put back. They precede all others.
    unread: VecDeque<Frame>,
    /// Why the receiver has no more frames. [`Self::next`] classifies it.
    ended: Option<End>,
    /// Present while the walsender is being replaced.
    switching: Option<Switching>,
    /// Every transaction that committed below this position has been read.
    read: Lsn,
    report_every: Duration,
    watchdog: StreamWatchdog,
    /// The coverage at the start of the session.
    coverage: Option<Coverage>,
    /// The commit position of the last transaction that has begun to arrive.
    last_commit: Option<Lsn>,
    /// The same, among the transactions that may contain an event.
    last_event: Option<Lsn>,
    /// The OID of `postrider.acknowledgement` as the stream encodes it, if the publication includes that table.
    own_table: Option<[u8; 4]>,
}

impl SlotStream {
    /// Returns the position below which every event is delivered. Call it before [`Self::resume`], once the recovery loop
    /// has accepted the slot.
    #[doc(hidden)]
    pub async fn start_storing_positions(admin: &Admin, slot: &str) -> Result<Lsn, Error> {
        acknowledged::start(admin, slot).await
    }

    /// Stores `position` and waits until the synchronous standbys have it. Only then may it be reported.
    ///
    /// If no other WAL was written after `position`, this returns what [`Self::next_xid`] will return until another
    /// transaction ends.
    #[doc(hidden)]
    pub async fn store_position(
        admin: &Admin,
        slot: &str,
        walsender: i32,
        position: Lsn,
    ) -> Result<Option<i64>, Error> {
        acknowledged::store(admin, slot, Some(walsender), position).await
    }

    /// Like [`Self::store_position`], but cheaper, because it does not find out whether the server is idle.
    #[doc(hidden)]
    pub async fn store_busy_position(
        admin: &Admin,
        slot: &str,
        walsender: i32,
        position: Lsn,
    ) -> Result<(), Error> {
        acknowledged::store_cheaply(admin, slot, walsender, position).await
    }

    /// The id after that of the latest transaction that has ended.
    #[doc(hidden)]
    pub async fn next_xid(admin: &Admin) -> Result<i64, Error> {
        acknowledged::next_xid(admin).await
    }

    /// Starts streaming from the server that `admin` is connected to, at the slot's position or at `delivered` if that is
    /// higher. `delivered` must come from [`Self::start_storing_positions`]. Call `preflight::check` first.
    ///
    /// `report_every` is the interval of idle status updates. It is capped at a quarter of `wal_sender_timeout`.
    #[doc(hidden)]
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
        let limit = admin.0.server.connect_timeout;
        let start =
            Some(delivered).filter(|_| inspection.slot_position().is_some_and(|slot| slot < delivered));
        let opened = timeout(limit, open(admin, target, start.unwrap_or_default(), protocol)).await;
        let (socket, walsender_pid) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(e)) => return Err(classify_error(admin, target, &e, None).await),
            Err(_) => return Err(Error::Outage("start the slot stream: no answer in time".to_owned())),
        };
        let outboxes = followed_oids(inspection.coverage.as_ref());
        let streamed = StreamedTransactions::new(protocol, admin, target, &outboxes);
        let receiver = Receiver::spawn(socket, report_every, streamed);
        let statement = relay_row::opened(admin, &inspection);
        admin.execute("record the start", Operation::Relay, &statement, target.slot()).await?;
        preflight::record_coverage(admin, target, &mut inspection, Mode::Stream).await?;
        let followed = followed_oids(inspection.coverage.as_ref());
        if protocol != Protocol::AtCommit && followed.iter().any(|oid| !outboxes.contains(oid)) {
            return Err(Error::Outage(TABLES_CHANGED.to_owned()));
        }
        let mut stream = SlotStream {
            receiver,
            admin: admin.clone(),
            target: target.clone(),
            walsender_pid,
            open: None,
            commits: None,
            held: None,
            unread: VecDeque::new(),
            ended: None,
            switching: None,
            read: delivered,
            report_every,
            last_commit: None,
            last_event: None,
            own_table: None,
            watchdog: StreamWatchdog::new(server_limit),
            coverage: inspection.coverage,
        };
        stream.watch_commits(&inspection.standbys);
        if let Some(start) = start {
            tracing::info!("resuming at {start}, because the slot is behind what was delivered");
            timeout(QUERY_TIMEOUT, stream.move_slot_to(start)).await.unwrap_or(Ok(()))?;
        }
        Ok(stream)
    }

    /// Acknowledges the start of the stream and waits until the slot shows it, because the quarantine expects every
    /// transaction after the slot's position to be streamed. If the walsender has exited, the stream will say why.
    async fn move_slot_to(&self, start: Lsn) -> Result<(), Error> {
        loop {
            let inspection = preflight::inspect(&self.admin, &self.target).await?;
            if inspection.slot_holder() != Some(self.walsender_pid)
                || inspection.slot_position() >= Some(start)
            {
                return Ok(());
            }
            self.receiver.acknowledge(start);
            sleep(SLOT_POLL).await;
        }
    }

    /// The tables that this session must follow by OID.
    pub fn followed_tables(&self) -> Vec<FollowedTable> {
        self.coverage.as_ref().map(Coverage::followed_tables).unwrap_or_default()
    }

    /// Returns an error if [`Self::followed_tables`] is out of date. The session must then end without
    /// acknowledging, so that the next one reads the same WAL with the right tables.
    pub fn tables_changed(&self, inspection: &Inspection) -> Option<Error> {
        let current = inspection.coverage.as_ref()?;
        let same = self.coverage.as_ref().is_some_and(|initial| initial.has_same_tables(current));
        (!same).then(|| Error::Outage(TABLES_CHANGED.to_owned()))
    }

    /// The pid of this session's walsender, which is the slot's `active_pid`.
    pub fn walsender_pid(&self) -> i32 {
        self.walsender_pid
    }

    /// Waits for the next frame, without a timeout, because an idle server sends nothing. Cancel safe.
    pub async fn next(&mut self) -> Result<Frame, Error> {
        if let Some(frame) = self.unread.pop_front() {
            return Ok(frame);
        }
        while self.ended.is_none() {
            if let Some(frame) = self.release_held().await {
                return Ok(frame);
            }
            let mut listening = self.watchdog.listen();
            match self.receiver.next().await {
                Ok(received) => {
                    listening.on_message();
                    drop(listening);
                    if let Some(frame) = self.pass_or_hold(received) {
                        return Ok(frame);
                    }
                }
                Err(error) => self.ended = Some(error),
            }
        }
        Err(match self.ended.as_ref().expect("the session has ended") {
            End::Failed(error) => classify_error(&self.admin, &self.target, error, self.open).await,
            End::Doubt(doubt) => Error::Outage(doubt.0.clone()),
        })
    }

    /// Returns the message's frame, unless it is part of a transaction that is not known to be visible.
    ///
    /// `Begin` and `Commit` are never held, because version 14 sends them for the transactions of all other tables too.
    fn pass_or_hold(&mut self, received: Received) -> Option<Frame> {
        if let (Some(commits), Some(transaction)) = (&self.commits, self.open)
            && matches!(received.frame, Frame::Change(_) | Frame::Message { transactional: true, .. })
            && !commits.is_visible(transaction)
        {
            self.held = Some(received);
            return None;
        }
        Some(self.track(received))
    }

    /// If a message is held, returns its frame once its transaction is visible. Cancel safe.
    async fn release_held(&mut self) -> Option<Frame> {
        if let (Some(_), Some(commits), Some(transaction)) = (&self.held, &mut self.commits, self.open) {
            commits.wait_until_visible(transaction).await;
        }
        self.held.take().map(|received| self.track(received))
    }

    /// Starts or stops waiting for commits to become visible.
    fn watch_commits(&mut self, standbys: &StandbyFacts) {
        if standbys.has_synchronous() && self.commits.is_none() {
            tracing::info!("synchronous replication is on, so events wait until their commit is visible");
            self.commits = Some(CommitWatcher::spawn(&self.admin));
        } else if !standbys.has_synchronous() && self.commits.take().is_some() {
            tracing::info!("synchronous replication is off, so events are published at once");
        }
    }

    /// Says why the stream has been unable to pass on a commit for longer than `limit`, if that is the case.
    #[doc(hidden)]
    pub fn describe_held_commit(&self, limit: Duration) -> Option<String> {
        self.commits.as_ref()?.describe_stall(limit)
    }

    /// Notes which transaction is being received.
    fn track(&mut self, received: Received) -> Frame {
        if let Some(transaction) = received.begins {
            (self.open, self.last_commit) = (Some(transaction), Some(transaction.commit_lsn));
        }
        match &received.frame {
            Frame::Commit { end_lsn, .. } => (self.open, self.read) = (None, self.read.max(*end_lsn)),
            Frame::Keepalive { wal_end, .. } if self.open.is_none() => self.read = self.read.max(*wal_end),
            Frame::Message { transactional: true, .. } => self.last_event = self.last_commit,
            // A publication for all tables also sends the relay's own writes, which must not cause further ones.
            Frame::Change(change) => match change.split_first_chunk::<5>() {
                Some((&[b'R', oid @ ..], name)) if name.starts_with(b"postrider\0acknowledgement\0") => {
                    self.own_table = Some(oid);
                }
                Some((&[b'I', oid @ ..], _)) if Some(oid) != self.own_table => {
                    self.last_event = self.last_commit;
                }
                _ => {}
            },
            _ => {}
        }
        received.frame
    }

    /// Reads the remaining frames of a session that is ending, and its error. Returns `None` if nothing
    /// arrives for `limit`, or if the walsender turns out to be still running, as on a former primary.
    pub async fn drain_until_error(&mut self, limit: Duration) -> Option<(Vec<Frame>, Error)> {
        let mut frames = Vec::new();
        let mut verify_at = Some(Instant::now() + limit);
        loop {
            // A total timeout would not work: on a slow network, the buffered frames can take arbitrarily long.
            if verify_at.take_if(|at| *at <= Instant::now()).is_some() {
                let inspection =
                    timeout(QUERY_TIMEOUT, preflight::inspect(&self.admin, &self.target)).await.ok()?.ok()?;
                if inspection.slot_holder() == Some(self.walsender_pid) {
                    return None;
                }
            }
            match timeout(limit, self.next()).await.ok()? {
                Ok(_) if frames.len() == DRAINED_FRAMES_MAX => return None,
                Ok(frame) => frames.push(frame),
                Err(error) => return Some((frames, error)),
            }
        }
    }

    /// Returns a buffered frame without waiting. If the session has ended, this returns `None` and
    /// [`Self::next`] returns the error. It does not update the watchdog, which saves reading the clock for
    /// every frame.
    pub fn try_next(&mut self) -> Option<Frame> {
        if self.held.is_some() || self.ended.is_some() || !self.unread.is_empty() {
            return None;
        }
        match self.receiver.try_next()? {
            Ok(received) => self.pass_or_hold(received),
            Err(error) => {
                self.ended = Some(error);
                None
            }
        }
    }

    /// Acknowledges everything below the watermark within a few milliseconds. The position never moves back.
    pub fn report(&self, watermark: Watermark) {
        self.receiver.acknowledge(watermark.lsn());
    }

    /// Adapts the session to `synchronous_standby_names`. Call it after each check, with `None` if that has failed.
    #[doc(hidden)]
    pub fn on_checked(&mut self, inspection: Option<&Inspection>) {
        self.receiver.set_in_quorum(inspection.is_some_and(|found| found.standbys.relay_is_in_quorum()));
        if let Some(inspection) = inspection {
            self.watch_commits(&inspection.standbys);
        }
    }

    /// Whether an insert or a logical message has arrived that a restart at `position` would read again.
    #[doc(hidden)]
    pub fn has_events_after(&self, position: Lsn) -> bool {
        self.last_event >= Some(position)
    }

    /// The slot position that would skip the transaction being received.
    pub fn position_after_transaction(&self) -> Option<Lsn> {
        self.open.map(OpenTransaction::position_after_transaction)
    }

    /// How long the caller has waited for frames without receiving any.
    pub fn silence(&self) -> Duration {
        self.watchdog.so_far()
    }

    /// Returns an error if the walsender has sent data and nothing has arrived for `wal_sender_timeout`. Call
    /// it after each [`Admin::check`].
    ///
    /// Silence alone proves nothing, because a server that receives regular status updates sends no
    /// keepalives. The check needs `pg_read_all_stats`. Without it, [`Admin::check`] notices once the server
    /// ends the session.
    pub fn dead_link(&self, inspection: &Inspection) -> Option<Error> {
        let sent = inspection.slot.as_ref().and_then(|slot| slot.sent_lsn)?;
        let arrived = self.receiver.arrived();
        (sent > arrived && self.watchdog.is_too_long()).then(|| {
            Error::Outage(format!("the server has sent up to {sent}, but nothing arrived after {arrived}"))
        })
    }

    /// Acknowledges `last`, ends the session, waits until the slot is free, and records its position.
    ///
    /// Returns that position, or `None` if it could not be read in time. The acknowledgement may still have
    /// arrived.
    pub async fn close(mut self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        if let Some(watermark) = last {
            self.report(watermark);
        }
        let deadline = Instant::now() + limit;
        let last = last.map(Watermark::lsn);
        // Only version 17 and later can migrate a slot, and only one without pending events. Consuming the WAL
        // takes milliseconds unless the stream is stalled.
        if self.admin.version() >= 17
            && self.last_commit.is_none_or(|commit| Some(commit) < last)
            && let Ok(Some(end)) = timeout(limit / 4, self.consume_remaining_wal()).await
        {
            self.receiver.acknowledge(end);
        }
        timeout_at(deadline, self.shut_down()).await.ok().flatten()
    }

    async fn shut_down(&mut self) -> Option<Lsn> {
        self.receiver.finish().await;
        loop {
            match self.record_drain().await {
                Ok(Some(position)) => return Some(position),
                Ok(None) => sleep(SLOT_POLL).await,
                Err(e) => {
                    tracing::warn!("failed to record the slot's position: {e}");
                    return None;
                }
            }
        }
    }

    /// Records and returns the slot's final position, or `None` while this session still holds the slot.
    async fn record_drain(&self) -> Result<Option<Lsn>, Error> {
        let inspection = preflight::inspect(&self.admin, &self.target).await?;
        let Some(facts) = &inspection.slot else { return Ok(None) };
        match facts.active_pid {
            Some(pid) if pid == self.walsender_pid => return Ok(None),
            // Another relay has taken over, so there is nothing to record.
            Some(_) => return Ok(facts.confirmed_flush_lsn),
            None => {}
        }
        if inspection.record.as_ref().is_some_and(|record| record.watermark == facts.confirmed_flush_lsn) {
            // The position is recorded already, and another write would leave WAL unconsumed.
            return Ok(facts.confirmed_flush_lsn);
        }
        preflight::record_checkpoint(&self.admin, &self.target, &inspection, true).await?;
        self.admin
            .batch("record the drain", Operation::Relay, &relay_row::drained(&self.admin, self.target.slot()))
            .await?;
        Ok(facts.confirmed_flush_lsn)
    }

    /// Leaves the slot fully consumed at a clean stop, which `pg_upgrade` requires in order to migrate it.
    ///
    /// Recording the slot's final position is itself a transaction that the slot has to pass. The relay therefore records
    /// a position inside that transaction's own commit record while the stream is still open, and then acknowledges it.
    /// This follows the rule for any keepalive: no event may precede the position, and the publication is checked first.
    ///
    /// Returns the position to acknowledge, or `None` if an event arrives or anything fails. The caller must have
    /// acknowledged every transaction received so far, and must apply a timeout.
    async fn consume_remaining_wal(&mut self) -> Option<Lsn> {
        let inspection = preflight::check(&self.admin, &self.target, Some(self.walsender_pid)).await.ok()?;
        // A checkpoint would declare the rows of an unfinished backfill delivered.
        if inspection.record.as_ref().is_some_and(|record| record.existing_sent < record.existing_rows) {
            return None;
        }
        let position = self.record_and_pass(None).await?;
        // The checkpoint is proven only now. Storing it lets `slot adopt` rule out a gap after the upgrade.
        match inspection.mark.filter(|_| inspection.record.is_some_and(|record| record.marks)) {
            Some(checkpoint) => self.record_and_pass(Some(&checkpoint)).await,
            None => Some(position),
        }
    }

    async fn record_and_pass(&mut self, checkpoint: Option<&Checkpoint>) -> Option<Lsn> {
        let statement = record_own_commit(self.target.slot(), checkpoint);
        self.admin.batch("record the drain", Operation::Relay, &statement).await.ok()?;
        let position = preflight::check(&self.admin, &self.target, None).await.ok()?.record?.watermark?;
        loop {
            match self.next().await.ok()? {
                Frame::Keepalive { wal_end, .. } if wal_end >= position => return Some(position),
                Frame::Keepalive { .. } | Frame::Message { transactional: false, .. } => {}
                _ => return None,
            }
        }
    }
}

/// Connects and starts streaming at `start` or the slot's position, whichever is higher. Returns the socket and the pid
/// of the walsender.
async fn open(
    admin: &Admin,
    target: &RelayTarget,
    start: Lsn,
    protocol: Protocol,
) -> Result<(Socket, i32), WireError> {
    let connection = ReplicationConnection::open(admin).await?;
    let pid = connection.pid;
    Ok((connection.start_streaming(&start_command(target, start, protocol)).await?, pid))
}

/// Classifies the end of a session by its SQLSTATE or, if that is ambiguous, by inspecting the server. `open`
/// is the transaction that was being received.
async fn classify_error(
    admin: &Admin,
    target: &RelayTarget,
    ended: &WireError,
    open: Option<OpenTransaction>,
) -> Error {
    let outage = || Error::Outage(format!("stream the slot {}: {ended}", target.slot()));
    let WireError::Server { code, message } = ended else { return outage() };
    // This untranslated message means that a row exceeds 1 GiB as text.
    let code = if message.starts_with("invalid memory alloc request size") { "54000" } else { code.as_str() };
    if sqlstate::is_fatal(Operation::Replicate, code) {
        let error =
            sqlstate::refused("stream the slot", Operation::Replicate, code, message, &admin.0.server);
        return match (error, open) {
            (Error::Stop(mut problem), Some(open)) if problem.reason == Reason::Unsendable => {
                // Rows written in a subtransaction have a higher xmin.
                problem.why = format!(
                    "{}; in the outbox its rows have xmin = {}, or slightly higher",
                    problem.why, open.xid
                );
                problem.cure = vec![unsendable::advance_command(open.position_after_transaction())];
                Error::Stop(problem)
            }
            (error, _) => error,
        };
    }
    let inspection = match timeout(QUERY_TIMEOUT, preflight::inspect(admin, target)).await {
        Ok(Ok(inspection)) if !inspection.in_recovery && inspection.source().kind() == Source::Wal => {
            inspection
        }
        _ => return outage(),
    };
    if let Err(problem) = inspection.check(target) {
        return problem.into();
    }
    match code {
        // A file is missing, and the message names a WAL segment.
        "58P01" if message.split(|c: char| !c.is_ascii_hexdigit()).any(|word| word.len() == 24) => {
            let what = format!("the slot {} is lost: {message}", target.slot());
            let why = "the server lacks WAL that the slot needs, which happens when a slot is \
                copied to a standby that was created later; the fix replaces the slot and \
                sends what is still in the outbox";
            FatalProblem::new(Reason::SlotLost, what, why)
                .fix("postrider slot drop --yes")
                .fix("postrider recover")
                .into()
        }
        "55006" => Error::Standby { pid: inspection.slot_holder() },
        // The slot exists, so the undefined object is the publication as of the slot's position.
        "42704" => {
            let what = format!("the slot {} cannot continue: {message}", target.slot());
            let why = format!(
                "the publication {} is younger than the WAL that the slot still reads; the relay skips \
                 that WAL and records a gap",
                quoted(target.publication())
            );
            FatalProblem::new(Reason::PublicationYounger, what, why).fix("postrider recover").into()
        }
        _ => outage(),
    }
}

/// Sets `watermark` to a position inside the transaction's commit record, which is longer than 32 bytes. The commit waits
/// for the synchronous standbys, like every other write of a position that is then acknowledged.
///
/// The WAL size of the update is not known in advance, so each attempt predicts it from the previous one. If other
/// sessions write too much for that to work, the last statement stores a position before the commit.
fn record_own_commit(slot: &str, checkpoint: Option<&Checkpoint>) -> String {
    let slot = literal(slot);
    let checkpoint = checkpoint.map_or_else(String::new, |Checkpoint { xid, at, .. }| {
        format!(", confirmed_xid = {}, confirmed_at = {}", literal(xid), literal(at))
    });
    format!(
        "do $$
         declare
           start pg_lsn;
           size numeric := 0;
         begin
           set local synchronous_commit = on;
           for attempt in 1..8 loop
             start := pg_current_wal_insert_lsn();
             update postrider.relay set watermark = start + (size + 16), drained_at = now(){checkpoint} where slot = {slot};
             if (start + (size + 16)) - pg_current_wal_insert_lsn() between 1 and 32 then
               return;
             end if;
             size := pg_current_wal_insert_lsn() - start;
           end loop;
           update postrider.relay set watermark = start where slot = {slot};
         end $$"
    )
}
