//! The task that reads a replication stream, decodes it into the relay's frames and sends its status updates.
//!
//! The two directions are independent, so the server keeps receiving status updates while the relay has no room for
//! further frames. Otherwise it would end the session after `wal_sender_timeout`.
//!
//! pgwire-replication parses the envelope of a message. The transaction boundaries and logical messages inside it are
//! decoded here (PostgreSQL manual, "Logical Replication Message Formats").
//!
//! [`StreamWatchdog`] measures how long the stream has been silent, to detect a dead connection.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf as _, Bytes};
use pgwire_replication::protocol::framing::write_copy_data;
use pgwire_replication::protocol::{
    PG_EPOCH_MICROS, ReplicationCopyData, encode_standby_status_update, parse_copy_data, unix_to_pg_timestamp,
};
use postgres_protocol::message::frontend;
use postrider_relay::{Frame, Lsn};
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::connect::admin::Admin;
use crate::connect::socket::Socket;
use crate::connect::sqlstate::Operation;
use crate::connect::wire::{self, Reader, WireError, take};
use crate::error::Error;
use crate::source::wal::streamed::{Doubt, Protocol, StreamedTransactions};
use crate::sql::quote::double_quoted;
use crate::sql::target::RelayTarget;

/// The longest delay between an acknowledgement and the status update that carries it.
const REPORT_WITHIN: Duration = Duration::from_millis(10);
/// How many frames are read ahead. The number is small because a frame can be large.
const BUFFER_FRAMES: usize = 64;
/// Large enough to read a burst of WAL in a few system calls.
const READ_BYTES: usize = 128 * 1024;
/// How often the relay is told that the connection works while only the blocks of open transactions arrive.
const SIGN_OF_LIFE_EVERY: Duration = Duration::from_millis(250);

/// Why a receiver has no more frames.
#[derive(Debug)]
pub(super) enum End {
    /// The connection has ended.
    Failed(WireError),
    /// The rest of the stream must be read with protocol 1. Status updates continue, so that the relay keeps the slot.
    Doubt(Doubt),
}

impl From<WireError> for End {
    fn from(error: WireError) -> Self {
        Self::Failed(error)
    }
}

/// The command that starts a stream at `start` or the slot's position, whichever is higher.
pub(super) fn start_command(target: &RelayTarget, start: Lsn, protocol: Protocol) -> String {
    // Replication commands have no escape string syntax.
    let publication = double_quoted(target.publication()).replace('\'', "''");
    format!(
        "START_REPLICATION SLOT {} LOGICAL {start} ({}, publication_names '{publication}', messages 'true')",
        double_quoted(target.slot()),
        protocol.options()
    )
}

/// A running stream. Dropping it closes the connection.
pub(crate) struct Receiver {
    frames: mpsc::Receiver<Result<Received, End>>,
    acknowledged: watch::Sender<Lsn>,
    shared: Arc<Shared>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    /// The position in the last status update.
    reported: AtomicU64,
    /// The highest position in a message from the server.
    arrived: AtomicU64,
    /// See [`send_status_update`].
    is_in_quorum: AtomicBool,
    reply_requested: Notify,
    finish: Notify,
    /// `finish` has been notified.
    is_finishing: AtomicBool,
    finished: Notify,
}

impl Receiver {
    /// Takes over a socket on which streaming has started. A status update is sent at least every `report_every`.
    pub(super) fn spawn(
        socket: Socket,
        report_every: Duration,
        streamed: Option<StreamedTransactions>,
    ) -> Self {
        let (sender, frames) = mpsc::channel(BUFFER_FRAMES);
        let (acknowledged, position) = watch::channel(Lsn(0));
        let (shared, mut task) = (Arc::new(Shared::default()), JoinSet::new());
        let state = Arc::clone(&shared);
        task.spawn(async move {
            let (mut reader, writer) = tokio::io::split(socket);
            let read = async {
                match read_frames(&mut reader, streamed, &sender, &state).await {
                    Err(End::Failed(error)) => error,
                    Err(doubt @ End::Doubt(_)) => {
                        sender.send(Err(doubt)).await.ok();
                        std::future::pending().await
                    }
                }
            };
            // Reading comes first, because an error message from the server says more than a failed write.
            let result = tokio::select! {
                biased;
                error = read => Err(error),
                result = report(writer, position, report_every, &state) => result,
            };
            if let Err(error) = result {
                tokio::select! {
                    _ = sender.send(Err(error.into())) => {}
                    () = state.finish.notified() => {}
                }
            } else {
                // Closing a socket with unread data resets it, and the walsender would never read the last update.
                tokio::io::copy(&mut reader, &mut tokio::io::sink()).await.ok();
            }
            state.finished.notify_one();
        });
        Self { frames, acknowledged, shared, _task: task }
    }

    /// Waits for the next message. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Received, End> {
        self.frames.recv().await.unwrap_or_else(|| Err(WireError::connection("the session has ended").into()))
    }

    /// Returns a message that is available without waiting.
    pub(super) fn try_next(&mut self) -> Option<Result<Received, End>> {
        self.frames.try_recv().ok()
    }

    /// Raises the position for the next status update.
    pub(super) fn acknowledge(&self, position: Lsn) {
        self.acknowledged.send_if_modified(|current| {
            let raised = position > *current;
            *current = position.max(*current);
            raised
        });
    }

    /// Says whether the server counts the relay among the candidates of a quorum. A change is reported at once.
    pub(super) fn set_in_quorum(&self, is_in_quorum: bool) {
        if self.shared.is_in_quorum.swap(is_in_quorum, Relaxed) != is_in_quorum {
            self.shared.reply_requested.notify_one();
        }
    }

    /// Takes over what `earlier` was reporting. Its walsender may have exited before it read the last status update.
    pub(super) fn continue_reports_of(&self, earlier: &Self) {
        self.set_in_quorum(earlier.shared.is_in_quorum.load(Relaxed));
        self.acknowledge(*earlier.acknowledged.borrow());
    }

    pub(crate) fn reported(&self) -> Lsn {
        Lsn(self.shared.reported.load(Relaxed))
    }

    pub(super) fn arrived(&self) -> Lsn {
        Lsn(self.shared.arrived.load(Relaxed))
    }

    /// Returns a future that sends a final status update and waits until the server closes the connection. The caller applies
    /// a timeout. Nothing happens until the future is polled.
    pub(super) fn finish(&self) -> impl Future<Output = ()> + use<> {
        let shared = Arc::clone(&self.shared);
        async move {
            shared.is_finishing.store(true, Relaxed);
            shared.finish.notify_one();
            shared.finished.notified().await;
        }
    }

    pub(super) fn is_finishing(&self) -> bool {
        self.shared.is_finishing.load(Relaxed)
    }
}

async fn read_frames(
    socket: impl AsyncRead + Unpin,
    mut streamed: Option<StreamedTransactions>,
    frames: &mpsc::Sender<Result<Received, End>>,
    shared: &Shared,
) -> Result<Infallible, End> {
    let (mut socket, mut reader) = (BufReader::with_capacity(READ_BYTES, socket), Reader::for_session());
    let (mut sent, mut next_sign_of_life) = (Lsn(0), Instant::now());
    loop {
        let message = reader.read(&mut socket).await.map_err(|error| {
            let doubt = streamed.as_ref().and_then(|streamed| streamed.on_error(&error));
            doubt.map_or(End::Failed(error), End::Doubt)
        })?;
        // A server that shuts down also sends `CommandComplete` before it closes the connection.
        if !message.is_copy_data() {
            continue;
        }
        let (content, wal_end) = open_envelope(message.payload)?;
        shared.arrived.fetch_max(wal_end.0, Relaxed);
        match (content, &mut streamed) {
            (Content::Pgoutput(message), Some(streamed)) => {
                streamed.on_message(message).await.map_err(End::Doubt)?;
                while let Some(message) = streamed.next_message() {
                    send(frames, decode(Content::Pgoutput(message))?).await?;
                }
                if streamed.is_in_block() && Instant::now() >= next_sign_of_life {
                    next_sign_of_life = Instant::now() + SIGN_OF_LIFE_EVERY;
                    // The position of a row must not be acknowledged, so this repeats that of the last keepalive.
                    send(frames, decode(Content::Keepalive { wal_end: sent, reply_requested: false })?)
                        .await?;
                }
            }
            (content, _) => {
                if let Content::Keepalive { reply_requested, .. } = content {
                    sent = wal_end;
                    if reply_requested {
                        shared.reply_requested.notify_one();
                    }
                }
                send(frames, decode(content)?).await?;
            }
        }
    }
}

async fn send(frames: &mpsc::Sender<Result<Received, End>>, received: Received) -> Result<(), WireError> {
    frames.send(Ok(received)).await.map_err(WireError::connection)
}

/// Sends status updates until the session is finished.
async fn report(
    mut writer: impl AsyncWrite + Unpin,
    mut acknowledged: watch::Receiver<Lsn>,
    report_every: Duration,
    shared: &Shared,
) -> Result<(), WireError> {
    let mut is_last = false;
    loop {
        let position = *acknowledged.borrow_and_update();
        send_status_update(&mut writer, position, shared).await?;
        shared.reported.store(position.0, Relaxed);
        if is_last {
            return wire::send(&mut writer, |out| {
                frontend::terminate(out);
                Ok(())
            })
            .await;
        }
        let sent_at = Instant::now();
        let raised = async {
            // The sender outlives this task.
            let _ = acknowledged.changed().await;
            sleep_until(sent_at + REPORT_WITHIN).await;
        };
        tokio::select! {
            () = shared.finish.notified() => is_last = true,
            () = shared.reply_requested.notified() => {}
            () = raised => {}
            () = sleep_until(sent_at + report_every) => {}
        }
    }
}

/// Reports `position`, without requesting a reply.
///
/// Only the flush position moves the slot, but a walsender that has one is also a candidate for synchronous replication.
/// With `synchronous_standby_names = '*'`, every commit would then wait for the relay, including the relay's own. So the
/// flush position is sent only if it has risen, and a second update in the same packet withdraws it.
///
/// In a quorum the relay delays nobody, and keeps its flush position. Otherwise the server would log at each
/// acknowledgement that it has a new candidate.
async fn send_status_update(
    writer: &mut (impl AsyncWrite + Unpin),
    position: Lsn,
    shared: &Shared,
) -> Result<(), WireError> {
    /// Where an update has these positions. Zero means none.
    const FLUSHED: Range<usize> = 9..17;
    const APPLIED: Range<usize> = 17..25;

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = unix_to_pg_timestamp(i64::try_from(now.as_micros()).unwrap_or(i64::MAX));
    let mut packet = Vec::new();
    let (is_raised, is_kept) =
        (position.0 > shared.reported.load(Relaxed), shared.is_in_quorum.load(Relaxed));
    // The first update must not confirm a commit that waits with `synchronous_commit = remote_apply`.
    for omitted in (is_raised || is_kept).then_some(APPLIED).into_iter().chain((!is_kept).then_some(FLUSHED))
    {
        let mut update = encode_standby_status_update(pgwire_replication::Lsn(position.0), now, false);
        update[omitted].fill(0);
        write_copy_data(&mut packet, &update).await?;
    }
    wire::send(writer, |out| {
        out.extend_from_slice(&packet);
        Ok(())
    })
    .await
}

/// The transaction being received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpenTransaction {
    pub(super) commit_lsn: Lsn,
    pub(super) xid: u32,
}

impl OpenTransaction {
    /// The lowest slot position that skips this transaction: one byte after the start of its commit record.
    pub(super) fn position_after_transaction(self) -> Lsn {
        Lsn(self.commit_lsn.0 + 1)
    }
}

/// One message of the stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) frame: Frame,
    /// The transaction that this frame begins, if any.
    pub(super) begins: Option<OpenTransaction>,
}

/// What a `CopyData` message contains.
enum Content {
    Keepalive { wal_end: Lsn, reply_requested: bool },
    Pgoutput(Bytes),
}

/// Returns the content of a `CopyData` message, and the server's position according to it.
fn open_envelope(body: Bytes) -> Result<(Content, Lsn), WireError> {
    Ok(match parse_copy_data(body)? {
        ReplicationCopyData::KeepAlive { wal_end, reply_requested, .. } => {
            (Content::Keepalive { wal_end: Lsn(wal_end.0), reply_requested }, Lsn(wal_end.0))
        }
        ReplicationCopyData::XLogData { wal_end, data, .. } => (Content::Pgoutput(data), Lsn(wal_end.0)),
    })
}

fn decode(content: Content) -> Result<Received, WireError> {
    let (frame, begins) = match content {
        Content::Keepalive { wal_end, reply_requested } => {
            (Frame::Keepalive { wal_end, reply_requested }, None)
        }
        Content::Pgoutput(message) => decode_pgoutput(message)?,
    };
    Ok(Received { frame, begins })
}

fn decode_pgoutput(mut data: Bytes) -> Result<(Frame, Option<OpenTransaction>), WireError> {
    if !matches!(data.first(), Some(b'B' | b'C' | b'M')) {
        return Ok((Frame::Change(data), None));
    }
    Ok(match data.get_u8() {
        b'B' => {
            let commit_lsn = Lsn(data.try_get_u64()?);
            let committed_us = data.try_get_i64()?.saturating_add(PG_EPOCH_MICROS);
            let begins = OpenTransaction { commit_lsn, xid: data.try_get_u32()? };
            (Frame::Begin { commit_lsn, committed_us }, Some(begins))
        }
        b'C' => {
            let _flags = data.try_get_u8()?;
            let (commit_lsn, end_lsn) = (Lsn(data.try_get_u64()?), Lsn(data.try_get_u64()?));
            let _committed_at = data.try_get_i64()?;
            (Frame::Commit { commit_lsn, end_lsn }, None)
        }
        _ => {
            let (transactional, _lsn) = (data.try_get_u8()? & 1 != 0, data.try_get_u64()?);
            let prefix = data.split_to(data.iter().take_while(|&&byte| byte != 0).count());
            let (_terminator, length) = (data.try_get_u8()?, data.try_get_u32()?);
            (Frame::Message { transactional, prefix, content: take(&mut data, length as usize)? }, None)
        }
    })
}

/// Tracks the time that [`crate::SlotStream::next`] has waited without receiving anything.
pub(crate) struct StreamWatchdog {
    limit: Duration,
    since: Instant,
    listened_until: Instant,
}

/// If `next` was not called for this long, the relay has paused reading and the silence does not count.
const NOT_READING_AFTER: Duration = Duration::from_secs(1);

impl StreamWatchdog {
    pub(crate) fn new(server_limit: Option<Duration>) -> StreamWatchdog {
        let now = Instant::now();
        StreamWatchdog {
            limit: server_limit.unwrap_or(Duration::from_secs(60)),
            since: now,
            listened_until: now,
        }
    }

    pub(crate) fn listen(&mut self) -> Listening<'_> {
        if self.listened_until.elapsed() > NOT_READING_AFTER {
            self.since = Instant::now();
        }
        Listening(self)
    }

    pub(crate) fn so_far(&self) -> Duration {
        if self.listened_until.elapsed() > NOT_READING_AFTER { Duration::ZERO } else { self.since.elapsed() }
    }

    pub(crate) fn is_too_long(&self) -> bool {
        self.so_far() > self.limit
    }
}

/// Whether the walsender `pid` is reading or decoding WAL. Otherwise it waits for more WAL or for the network, and
/// has sent everything up to its position, or at least a keepalive.
///
/// While it works through a large transaction of other tables, it advances without sending anything.
pub async fn is_walsender_busy(admin: &Admin, pid: i32) -> Result<bool, Error> {
    // The state is null if the role may not see the activity.
    let statement = "select from pg_stat_get_activity($1::text::integer)
        where state is not null and (wait_event_type in ('Client', 'Activity')) is not true";
    admin.exists("inspect the walsender", Operation::Relay, statement, &[&pid.to_string()]).await
}

/// A guard that lives for one call of [`crate::SlotStream::next`].
pub(crate) struct Listening<'a>(&'a mut StreamWatchdog);

impl Listening<'_> {
    pub(crate) fn on_message(&mut self) {
        self.0.since = Instant::now();
    }
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        self.0.listened_until = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn complete_messages_are_decoded_and_truncated_ones_are_errors() {
        let number = |value: u64| value.to_be_bytes().to_vec();
        let wal = |parts: &[&[u8]]| [b"w".to_vec(), number(1), number(9), number(0), parts.concat()].concat();
        let decode =
            |body| open_envelope(body).and_then(|(content, wal_end)| Ok((decode(content)?.frame, wal_end)));
        for (body, frame) in [
            (
                [b"k".to_vec(), number(9), number(0), vec![1]].concat(),
                Frame::Keepalive { wal_end: Lsn(9), reply_requested: true },
            ),
            (
                wal(&[b"B", &number(5), &number(2), &[0, 0, 0, 7]]),
                Frame::Begin { commit_lsn: Lsn(5), committed_us: PG_EPOCH_MICROS + 2 },
            ),
            (
                wal(&[b"C\0", &number(5), &number(6), &number(2)]),
                Frame::Commit { commit_lsn: Lsn(5), end_lsn: Lsn(6) },
            ),
            (
                wal(&[b"M\x01", &number(4), b"app\0\0\0\0\x02hi"]),
                Frame::Message { transactional: true, prefix: "app".into(), content: "hi".into() },
            ),
        ] {
            let received = decode(body.clone().into()).expect("a complete message");
            assert_eq!(received, (frame, Lsn(9)));
            // An empty pgoutput message is left to the relay's decoder.
            for length in (0..body.len()).filter(|&length| length != wal(&[]).len()) {
                assert!(decode(body[..length].to_vec().into()).is_err(), "{length} bytes of {body:?}");
            }
        }
    }

    #[tokio::test]
    async fn silence_counts_only_while_reading() {
        let mut silence = StreamWatchdog::new(Some(Duration::from_millis(200)));
        let listening = silence.listen();
        // One long call of `next`.
        sleep(NOT_READING_AFTER + Duration::from_millis(300)).await;
        drop(listening);
        assert!(silence.so_far() > NOT_READING_AFTER && silence.is_too_long());
        // Reading is paused.
        sleep(NOT_READING_AFTER + Duration::from_millis(100)).await;
        assert!(silence.so_far().is_zero() && !silence.is_too_long());
    }
}
