//! The relay's tie to Postgres: one replication session at a time, and the admin connection that checks it.
//!
//! Invariant: at most one attempt, one session and one check are under way, and each has an end of its own.

mod check;
mod rest;

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use postrider_postgres::{
    Admin, AdvanceTo, Error, ExistingRows, Inspection, Reason, Server, SlotStream, Stop, Subject,
};
use postrider_relay::{Backoff, CheckId, Checked, Frame, Lsn, Watermark};

use check::Look;
use rest::Rest;

type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// What happened at Postgres.
#[derive(Debug)]
pub(crate) enum Turn {
    /// The slot streams: a session begins.
    Connected {
        /// The walsender's process at the server.
        walsender_pid: i32,
        /// The server.
        endpoint: String,
        /// The cluster, and the timeline that it writes.
        origin: (String, u32),
    },
    /// A frame of the session.
    Frame(Frame),
    /// The server cannot send what comes next, nor could it to another session: after what it has sent comes the stop.
    Ended,
    /// There is no session; another attempt follows by itself.
    Lost(Loss),
    /// A check has ended.
    Checked(CheckId, Checked, Option<Box<Inspection>>),
    /// Only a person can mend this.
    Stop(Box<Stop>),
}

/// Why there is no session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// Another relay has the slot.
    Standby { pid: Option<i32> },
    /// Postgres cannot be reached, or does not want us now.
    Outage(String),
}

enum Link {
    Waiting(Instant),
    Connecting(Pending<Result<Attempt, Error>>),
    Streaming(Box<SlotStream>),
    /// What the last session has sent before it could not go on, and then why; no other gets further.
    Rest(Rest),
}

/// What an attempt comes to.
enum Attempt {
    Session(Session),
    Rest(Rest),
}

struct Session {
    stands: Lsn,
    admin: Admin,
    stream: Box<SlotStream>,
    rows: Option<ExistingRows>,
    origin: (String, u32),
}

/// How soon a standby asks again whether the slot is free: soon at first, because after a kill the server lets go of
/// the slot within milliseconds, then every now and then.
const STANDBY_FIRST: Duration = Duration::from_millis(20);
const STANDBY_EVERY: Duration = Duration::from_millis(400);

/// How long the server's last word may be on its way.
const LAST_WORD_LIMIT: Duration = Duration::from_secs(1);

/// The tie to Postgres.
pub(crate) struct SlotLink {
    server: Server,
    subject: Subject,
    report_every: Duration,
    link: Link,
    /// What is sent are the rows of before the slot, which is only held meanwhile.
    sends: bool,
    rows: Option<ExistingRows>,
    admin: Option<Admin>,
    check: Option<(CheckId, Pending<Look>)>,
    /// The last check of this session: one that finds it over goes without an answer.
    asked: Option<CheckId>,
    /// As far as this relay has moved the slot, or found it.
    ours: Lsn,
    /// That has no session to say it, and is not seen to be stored.
    is_unsaid: bool,
    /// Since when no check has been answered.
    unanswered: Option<Instant>,
    backoff: Backoff,
    failures: u32,
    /// There has been a session: what the tables lack from now on is the events' matter.
    has_started: bool,
    /// The next pause of a standby.
    standby: Duration,
    random: fastrand::Rng,
}

impl SlotLink {
    /// Nothing is connected; the first [`SlotLink::next`] begins.
    pub(crate) fn new(server: Server, subject: Subject, report_every: Duration) -> Self {
        Self {
            server,
            subject,
            report_every,
            link: Link::Waiting(Instant::now()),
            sends: false,
            rows: None,
            admin: None,
            check: None,
            asked: None,
            ours: Lsn(0),
            is_unsaid: false,
            unanswered: None,
            // An outage of the database is short or long: never wait much longer than a restart takes.
            backoff: Backoff { first: Duration::from_millis(100), max: Duration::from_secs(5), jitter: 0.2 },
            failures: 0,
            has_started: false,
            standby: STANDBY_FIRST,
            random: fastrand::Rng::new(),
        }
    }

    /// Brings the rows of before the slot instead of what it streams.
    pub(crate) fn sending(self) -> Self {
        Self { sends: true, ..self }
    }

    /// Whether there were rows of before the slot, and all are settled.
    pub(crate) fn is_all_sent(&self) -> bool {
        self.rows.as_ref().is_some_and(ExistingRows::is_sent)
    }

    /// What happens next; frames only if `accepting`. Cancel safe.
    pub(crate) async fn next(&mut self, accepting: bool) -> Turn {
        loop {
            let link = async {
                match (&mut self.link, &mut self.rows) {
                    (Link::Waiting(until), _) => {
                        tokio::time::sleep_until((*until).into()).await;
                        Step::Connect
                    }
                    (Link::Connecting(attempt), _) => Step::Attempted(attempt.await),
                    // These do not come from the slot, which is not read meanwhile.
                    (_, Some(rows)) if accepting => Step::Frame(rows.next().await),
                    (Link::Streaming(stream), None) if accepting => Step::Frame(stream.next().await),
                    (Link::Rest(rest), None) if accepting || rest.is_read() => Step::Frame(rest.next().await),
                    _ => std::future::pending().await,
                }
            };
            let check = async {
                match &mut self.check {
                    Some((id, look)) => (*id, look.await),
                    None => std::future::pending().await,
                }
            };
            let step = tokio::select! {
                // A check may stop us, so it comes before new frames.
                biased;
                (id, look) = check => Step::Looked(id, Box::new(look)),
                step = link => step,
            };
            match step {
                Step::Connect => self.connect(None),
                Step::Attempted(Ok(Attempt::Session(session))) => return self.connected(session),
                Step::Attempted(Ok(Attempt::Rest(rest))) => return self.ended(rest),
                Step::Frame(Err(Error::Stop(end)))
                    if end.reason == Reason::Unsendable
                        && let Link::Streaming(stream) = &self.link =>
                {
                    let past = stream.past();
                    return self.ended(Rest::new(Vec::new(), end, past));
                }
                Step::Frame(Ok(frame)) => return Turn::Frame(frame),
                Step::Attempted(Err(error)) | Step::Frame(Err(error)) => return self.failed(error),
                Step::Looked(id, look) => {
                    if let Some(turn) = self.looked(id, *look) {
                        return turn;
                    }
                }
            }
        }
    }

    /// A frame that is there already.
    pub(crate) fn try_next(&mut self) -> Option<Turn> {
        let frame = match (&mut self.link, &mut self.rows) {
            (Link::Streaming(_) | Link::Rest(_), Some(rows)) => rows.try_next(),
            (Link::Streaming(stream), None) => stream.try_next(),
            _ => None,
        };
        frame.map(Turn::Frame)
    }

    pub(crate) fn report(&mut self, watermark: Watermark) {
        match (&mut self.rows, &self.link) {
            // Their positions are not the slot's.
            (Some(rows), _) => rows.report(watermark),
            (None, Link::Streaming(stream)) => {
                self.ours = self.ours.max(watermark.lsn());
                stream.report(watermark);
            }
            // The next check does, or the end.
            (None, Link::Rest(_)) => {
                self.ours = self.ours.max(watermark.lsn());
                self.is_unsaid = true;
            }
            (None, Link::Waiting(_) | Link::Connecting(_)) => {}
        }
    }

    /// The server has let go of the slot. Why, the stream may be about to say: a stop perhaps, that another attempt would
    /// only run into again.
    pub(crate) fn is_over(&mut self, seen: Error) {
        if matches!(self.link, Link::Rest(_)) {
            // Another relay has tried the slot meanwhile, and will get no further.
            return;
        }
        self.check = None;
        match std::mem::replace(&mut self.link, Link::Waiting(Instant::now())) {
            Link::Streaming(mut stream) => {
                let word = async move {
                    match stream.last_word(LAST_WORD_LIMIT).await {
                        Some((frames, Error::Stop(stop))) if stop.reason == Reason::Unsendable => {
                            Ok(Attempt::Rest(Rest::new(frames, stop, stream.past())))
                        }
                        Some((_, error)) => Err(error),
                        None => Err(seen),
                    }
                };
                self.link = Link::Connecting(Box::pin(word));
            }
            other => self.link = other,
        }
    }

    /// Ends the session without a last word; another attempt follows.
    pub(crate) fn leave(&mut self, why: &str) -> Turn {
        self.failed(Error::Outage(why.to_owned()))
    }

    /// Ends the session: `last` is sent, and where the slot stands is recorded, unless time runs out. Returns
    /// where it stands.
    pub(crate) async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        let (last, sent) = match self.rows {
            Some(rows) => {
                rows.close(limit).await;
                (None, last.map(Watermark::lsn))
            }
            None => (last, None),
        };
        match self.link {
            Link::Streaming(stream) => stream.close(last, limit).await,
            // Its session cannot say so any more: the next relay need not send that again.
            Link::Rest(_) => {
                let Some(last) = last else { return sent };
                if !self.is_unsaid {
                    return Some(last.lsn());
                }
                let to = AdvanceTo::Lsn(last.lsn());
                let advanced =
                    async { Admin::connect(&self.server).await?.slot_advance(self.subject.slot(), to).await };
                timeout(limit, advanced).await.ok()?.ok()
            }
            Link::Waiting(_) | Link::Connecting(_) => None,
        }
    }

    /// `waited`: the connection that has kept other relays from the slot.
    fn connect(&mut self, waited: Option<Admin>) {
        let (server, subject, every) = (self.server.clone(), self.subject.clone(), self.report_every);
        let (has_started, sends) = (self.has_started, self.sends);
        self.rows = None;
        let attempt = async move {
            if let Some(waited) = waited {
                // Should it fail the connection is gone, and the lock with it.
                waited.wait_no_longer().await.ok();
            }
            let admin = Admin::connect(&server).await?;
            let seen = admin.check(&subject, None).await?;
            if !sends {
                seen.existing_are_sent(&subject)?;
                if let Err(gap) = seen.has_no_gap(&subject).map_err(|stop| stop.what)
                    && !has_started
                {
                    tracing::warn!("{gap}: `postrider recover` sends what is still in the outbox");
                }
            }
            if !has_started {
                seen.columns_are_there(&subject)?;
            }
            if let Some(pid) = seen.slot.as_ref().and_then(|slot| slot.active_pid) {
                return Err(Error::Standby { pid: Some(pid) });
            }
            if let Some(waiting) = admin.waits(subject.slot()).await? {
                return Err(Error::Standby { pid: Some(waiting.pid) });
            }
            let stream = SlotStream::connect(&admin, &subject, every).await?;
            let rows = if sends { Some(ExistingRows::open(&admin, &subject).await?) } else { None };
            let timeline = seen.timeline.and_then(|timeline| timeline.try_into().ok()).unwrap_or_default();
            let stands = seen.slot.and_then(|slot| slot.confirmed_flush_lsn).unwrap_or_default();
            let origin = (seen.system_identifier, timeline);
            Ok(Attempt::Session(Session { stands, admin, stream: Box::new(stream), rows, origin }))
        };
        self.link = Link::Connecting(Box::pin(attempt));
    }

    fn connected(&mut self, Session { stands, admin, stream, rows, origin }: Session) -> Turn {
        let (walsender_pid, endpoint) = (stream.walsender_pid(), admin.endpoint());
        self.admin = Some(admin);
        self.rows = rows;
        (self.check, self.asked) = (None, None);
        (self.ours, self.is_unsaid) = (stands, false);
        self.unanswered = None;
        self.failures = 0;
        self.has_started = true;
        self.standby = STANDBY_FIRST;
        self.link = Link::Streaming(stream);
        Turn::Connected { walsender_pid, endpoint, origin }
    }

    fn failed(&mut self, error: Error) -> Turn {
        let (wait, loss) = match error {
            Error::Stop(stop) => {
                if !matches!(self.link, Link::Rest(_)) {
                    self.link = Link::Rest(Rest::default());
                }
                return Turn::Stop(stop);
            }
            Error::Standby { pid } => {
                let next = (self.standby * 2).min(STANDBY_EVERY);
                (std::mem::replace(&mut self.standby, next), Loss::Standby { pid })
            }
            Error::Outage(outage) => {
                self.failures = self.failures.saturating_add(1);
                (self.backoff.wait(self.failures, &mut self.random), Loss::Outage(outage))
            }
        };
        self.check = None;
        self.link = Link::Waiting(Instant::now() + wait);
        Turn::Lost(loss)
    }
}

enum Step {
    Connect,
    Attempted(Result<Attempt, Error>),
    Frame(Result<Frame, Error>),
    Looked(CheckId, Box<Look>),
}
