//! The slot stream: pgwire-replication on one session, as [`Frame`]s in and a [`Watermark`] out.
//!
//! It never acknowledges anything but a watermark, and it starts where the slot stands (0/0).

use std::borrow::Cow;
use std::time::Duration;

use futures_util::FutureExt;
use pgwire_replication::{PgWireError, ReplicationClient, ReplicationConfig};
use postrider_relay::{Frame, Lsn, Watermark};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::config::ChannelBinding;

use super::frame::{Open, frame};
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::channel_binding::Login;
use crate::connect::encoding::Encoding;
use crate::connect::session_settings;
use crate::connect::socket::Endpoint;
use crate::connect::sqlstate::{self, Operation, split_sqlstate};
use crate::connect::tls_proxy::{PORT, TlsProxy};
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::inspect::Inspection;
use crate::preflight::relay_row;
use crate::stream::unsendable;
use crate::stream::watchdog::StreamWatchdog;
use crate::target::{RelayTarget, double_quoted, quoted};

/// A started stream, and its hold on the slot. Dropped without [`Self::close`], it cuts the session.
pub struct SlotStream {
    client: ReplicationClient,
    /// Carries an encrypted session; empty for a plain one.
    bridge: JoinSet<()>,
    admin: Admin,
    target: RelayTarget,
    walsender_pid: i32,
    /// The transaction whose frames come now.
    open: Option<Open>,
    /// Why the session ended, until [`Self::next`] has asked the server what that means.
    ended: Option<PgWireError>,
    silence: StreamWatchdog,
}

/// How soon a report is on its way. Who calls [`SlotStream::report`] decides what is reported and when; the client
/// only passes it on.
const REPORT_WITHIN: Duration = Duration::from_millis(10);

/// Events between pgwire's task and ours; each may be large, so that this is small.
const BUFFER_EVENTS: usize = 64;

impl SlotStream {
    /// Opens a replication session on the admin connection's server and starts the slot where it stands.
    ///
    /// `report_every`: how often the server hears of us when there is nothing to report, at most a quarter of its
    /// `wal_sender_timeout`.
    /// Call [`Admin::check`] before. Every step has a limit.
    pub async fn connect(
        admin: &Admin,
        target: &RelayTarget,
        report_every: Duration,
    ) -> Result<SlotStream, Error> {
        let server_limit = admin.inspect(target).await?.wal_sender_timeout;
        let report_every = server_limit.map_or(report_every, |limit| report_every.min(limit / 4));
        let limit = admin.0.server.connect_timeout;
        let opened = timeout(limit, open(admin, target, report_every)).await;
        let (client, bridge, walsender_pid) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(e)) => return Err(explain(admin, target, &e, None).await),
            Err(_) => return Err(Error::Outage("start the slot stream: no answer in time".to_owned())),
        };
        admin.execute("record the start", Operation::Relay, relay_row::OPENED, target.slot()).await?;
        Ok(SlotStream {
            client,
            bridge,
            admin: admin.clone(),
            target: target.clone(),
            walsender_pid,
            open: None,
            ended: None,
            silence: StreamWatchdog::new(server_limit),
        })
    }

    /// The server's process for this session: `active_pid` of the slot while it is ours.
    pub fn walsender_pid(&self) -> i32 {
        self.walsender_pid
    }

    /// The next frame, however long it takes: an idle server says nothing. Cancel safe.
    pub async fn next(&mut self) -> Result<Frame, Error> {
        let mut listening = self.silence.listen();
        loop {
            if let Some(ended) = &self.ended {
                return Err(explain(&self.admin, &self.target, ended, self.open).await);
            }
            match self.client.recv().await {
                Ok(Some(event)) => {
                    listening.heard();
                    if let Some(frame) = frame(event, &mut self.open) {
                        return Ok(frame);
                    }
                }
                Ok(None) => self.ended = Some(PgWireError::Task("the session has ended".to_owned())),
                Err(e) => self.ended = Some(e),
            }
        }
    }

    /// Why the session has ended, and the frames before that: few, as they were under way. None once nothing has come for
    /// as long as `limit`.
    pub async fn drain_until_error(&mut self, limit: Duration) -> Option<(Vec<Frame>, Error)> {
        let mut frames = Vec::new();
        loop {
            match timeout(limit, self.next()).await.ok()? {
                Ok(frame) => frames.push(frame),
                Err(error) => return Some((frames, error)),
            }
        }
    }

    /// A frame that is there already. None also when the session has ended: [`Self::next`] says why. It came with the one
    /// that [`Self::next`] has heard, and no clock is asked when.
    pub fn try_next(&mut self) -> Option<Frame> {
        while self.ended.is_none() {
            match self.client.recv().now_or_never()? {
                Ok(Some(event)) => {
                    if let Some(frame) = frame(event, &mut self.open) {
                        return Some(frame);
                    }
                }
                Ok(None) => self.ended = Some(PgWireError::Task("the session has ended".to_owned())),
                Err(e) => self.ended = Some(e),
            }
        }
        None
    }

    /// Acknowledges everything below the watermark; sent within some milliseconds, never lowered.
    pub fn report(&self, watermark: Watermark) {
        self.client.update_applied_lsn(pgwire_replication::Lsn::from_u64(watermark.lsn().0));
    }

    /// The acknowledgement that was last written to the server; 0/0 before the first.
    pub fn last_acknowledged(&self) -> Lsn {
        Lsn(self.client.metrics().last_applied_lsn().as_u64())
    }

    /// Where a slot stands that has passed the transaction that is being sent.
    pub fn position_after_transaction(&self) -> Option<Lsn> {
        self.open.map(Open::position_after_transaction)
    }

    /// How long nothing has come although frames were asked for.
    pub fn silence(&self) -> Duration {
        self.silence.so_far()
    }

    /// Whether the link is dead: the server has sent what did not arrive, and for as long as its own
    /// `wal_sender_timeout` nothing has, while frames were asked for. For after each [`Admin::check`].
    ///
    /// Only for a role with `pg_read_all_stats`; without it [`Admin::check`] sees the dead link once the server
    /// has given it up. Silence alone says nothing: the server speaks up only when it has not heard from *us* for half of
    /// its `wal_sender_timeout`, and it hears from us every `report_every`.
    pub fn dead_link(&self, inspection: &Inspection) -> Option<Error> {
        let sent = inspection.slot.as_ref().and_then(|slot| slot.sent_lsn)?;
        let arrived = Lsn(self.client.metrics().last_wal_end().as_u64());
        (sent > arrived && self.silence.is_too_long()).then(|| {
            Error::Outage(format!("the server has sent up to {sent}, but nothing came since {arrived}"))
        })
    }

    /// Sees `last` sent, ends the session, waits until the slot is free, and records where it stands.
    ///
    /// Returns that position, or None if it could not be seen within the limit; the report may have
    /// arrived all the same.
    pub async fn close(mut self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        if let Some(watermark) = last {
            self.report(watermark);
        }
        timeout(limit, self.leave(last)).await.ok().flatten()
    }

    async fn leave(&mut self, last: Option<Watermark>) -> Option<Lsn> {
        while last.is_some_and(|watermark| self.last_acknowledged() < watermark.lsn())
            && self.client.is_running()
        {
            while self.try_next().is_some() {}
            sleep(Duration::from_millis(10)).await;
        }
        self.client.stop();
        // Frames that nobody wants any more would block the stop.
        while self.client.is_running() {
            while self.try_next().is_some() {}
            sleep(Duration::from_millis(5)).await;
        }
        while self.bridge.join_next().await.is_some() {}
        loop {
            match self.record_drain().await {
                Ok(Some(stands)) => return Some(stands),
                Ok(None) => sleep(Duration::from_millis(20)).await,
                Err(e) => {
                    tracing::warn!("failed to record where the slot stands: {e}");
                    return None;
                }
            }
        }
    }

    /// None while the slot is still held.
    async fn record_drain(&self) -> Result<Option<Lsn>, Error> {
        let inspection = self.admin.inspect(&self.target).await?;
        let Some(facts) = &inspection.slot else { return Ok(None) };
        match facts.active_pid {
            Some(pid) if pid == self.walsender_pid => return Ok(None),
            // Another relay has it already; where we left it is below where it stands.
            Some(_) => return Ok(facts.confirmed_flush_lsn),
            None => {}
        }
        self.admin.record_checkpoint(&self.target, &inspection, true).await?;
        self.admin
            .batch("record the drain", Operation::Relay, &relay_row::drained(self.target.slot()))
            .await?;
        Ok(facts.confirmed_flush_lsn)
    }
}

impl Drop for SlotStream {
    fn drop(&mut self) {
        // Without this its task would live on, and end only when the server lets it write.
        self.client.abort();
    }
}

/// A replication session, what carries it if it is encrypted, and the pid of its walsender.
pub(crate) type Opened = (ReplicationClient, JoinSet<()>, i32);

/// Connects, learns the walsender's pid, and starts the slot.
async fn open(admin: &Admin, target: &RelayTarget, report_every: Duration) -> Result<Opened, PgWireError> {
    let (mut client, bridge, pid) = connect(admin, target, report_every).await?;
    client.start().await?;
    client.wait_started().await?;
    Ok((client, bridge, pid))
}

/// Connects for replication and starts nothing.
pub(crate) async fn connect(
    admin: &Admin,
    target: &RelayTarget,
    report_every: Duration,
) -> Result<Opened, PgWireError> {
    let server = &admin.0.server;
    let secrets = server.secrets().await.map_err(|e| PgWireError::Tls(e.to_string()))?;
    let password = secrets.password.unwrap_or_default();
    let (host, port, bridge) = match &admin.0.endpoint {
        endpoint if endpoint.encrypted() => {
            let opened = endpoint.open(secrets.tls.as_ref()).await;
            let (wire, hash) = opened.map_err(|e| PgWireError::Tls(format!("{e:?}")))?;
            let hash = hash.filter(|_| server.channel_binding != ChannelBinding::Disable);
            let required = server.channel_binding == ChannelBinding::Require;
            let login = hash.map(|hash| Login { password: password.clone(), hash, required });
            let bridge = TlsProxy::open()?;
            let folder = bridge.folder().display().to_string();
            (folder, PORT, bridge.carry(wire, login, server.connect_timeout))
        }
        Endpoint::Unix { folder, port } => (folder.display().to_string(), *port, JoinSet::new()),
        Endpoint::Tcp { address, .. } => (address.ip().to_string(), address.port(), JoinSet::new()),
    };
    let publication = double_quoted(target.publication());
    let mut config = ReplicationConfig::new(
        host,
        server.user.clone(),
        prepared(password),
        server.database.clone(),
        target.slot(),
        publication.as_str(),
    )
    .with_port(port)
    .with_status_interval(report_every.min(REPORT_WITHIN))
    .with_wakeup_interval(report_every)
    .with_buffer_size(BUFFER_EVENTS)
    .with_application_name(server.application_name.clone())
    .with_options(server.options_with(&session_settings::for_replication(admin.0.version)));
    config.start_lsn = pgwire_replication::Lsn::ZERO;
    let mut client = ReplicationClient::connect_gated(config).await?;
    let rows = client.simple_query("select pg_catalog.pg_backend_pid()").await?;
    let pid = rows
        .first()
        .and_then(|row| row.first()?.as_deref())
        .and_then(|text: &[u8]| std::str::from_utf8(text).ok()?.parse().ok());
    let pid = pid.ok_or_else(|| PgWireError::Protocol("pg_backend_pid() gave no number".to_owned()))?;
    if admin.0.encoding == Encoding::SqlAscii {
        // The server would refuse to send what is no UTF-8, for ever; an event can be put into quarantine.
        client.simple_query("set client_encoding = 'SQL_ASCII'").await?;
    }
    Ok((client, bridge, pid))
}

/// The password as SCRAM wants it (RFC 5802, section 2.2), which the replication client sends as it is.
fn prepared(password: String) -> String {
    match stringprep::saslprep(&password) {
        Ok(Cow::Owned(prepared)) => prepared,
        // What has no such form is sent as it is, as PostgreSQL's own clients do.
        Ok(Cow::Borrowed(_)) | Err(_) => password,
    }
}

/// What the end of a session means: the SQLSTATE where it is clear, else the server's own word. `open` is the transaction
/// that was being sent.
async fn explain(admin: &Admin, target: &RelayTarget, ended: &PgWireError, open: Option<Open>) -> Error {
    let text = ended.to_string();
    let outage = || Error::Outage(format!("stream the slot {}: {text}", target.slot()));
    let (message, code) = match ended {
        PgWireError::Server(said) => match split_sqlstate(said) {
            Some(parts) => parts,
            None => return outage(),
        },
        // The session ended without a word, or its word was lost: the server knows.
        PgWireError::Task(_) | PgWireError::Internal(_) => (text.as_str(), ""),
        _ => return outage(),
    };
    // What the server says of a row that has more than 1 GiB as text, in every language.
    let code = if message.starts_with("invalid memory alloc request size") { "54000" } else { code };
    if sqlstate::is_fatal(Operation::Replicate, code) {
        let error =
            sqlstate::refused("stream the slot", Operation::Replicate, code, message, &admin.0.server);
        return match (error, open) {
            (Error::Stop(mut problem), Some(open)) if problem.reason == Reason::Unsendable => {
                // Rows that were written under a savepoint have a later one.
                problem.why = format!(
                    "{}; in the outbox its rows have xmin = {}, or a little more",
                    problem.why, open.xid
                );
                problem.cure = vec![unsendable::advance_command(open.position_after_transaction())];
                Error::Stop(problem)
            }
            (error, _) => error,
        };
    }
    let inspection = match timeout(QUERY_TIMEOUT, admin.inspect(target)).await {
        Ok(Ok(inspection)) if !inspection.in_recovery => inspection,
        _ => return outage(),
    };
    if let Err(problem) = inspection.check(target) {
        return problem.into();
    }
    match code {
        "55006" => Error::Standby { pid: inspection.slot.and_then(|slot| slot.active_pid) },
        // The slot is there, so that it is the publication that is not: at the slot's place in history.
        "42704" => FatalProblem {
            reason: Reason::PublicationYounger,
            what: format!("the slot {} cannot read on: {message}", target.slot()),
            why: format!(
                "the publication {} is younger than the WAL that the slot still reads; a new slot begins at the \
                 end of the WAL; postrider recover creates one and sends what is still in the outbox",
                quoted(target.publication())
            ),
            cure: vec!["postrider slot drop --yes".to_owned(), "postrider slot create".to_owned()],
        }
        .into(),
        _ => outage(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decomposed and composed letters, and the spaces that look alike, are one password (RFC 4013).
    #[test]
    fn a_password_is_sent_as_scram_wants_it() {
        for (written, sent) in [("pa\u{308}ss", "p\u{e4}ss"), ("a\u{a0}b", "a b"), ("pa55 w0rd", "pa55 w0rd")]
        {
            assert_eq!(prepared(written.to_owned()), sent);
        }
    }
}
