//! Runs one fuzz input through the mapper and the state machine, and checks the results.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use postrider_relay::quarantine::PositionPage;
use postrider_relay::quarantine::task::{RowCounts, Task, TaskOutput, TaskResult};
use postrider_relay::{
    Broker, BrokerLimits, CheckOutcome, EventRow, Frame, Item, Lsn, Mapper, MappingSettings, Message, Now,
    Output, Position, ProtocolError, PublishResult, Relay, Settings, Verdict, Window, WindowEnd,
    decode_frame,
};

use super::corpus::Corpus;
use super::mutation::Step;
use super::wire;

const FRAME_MAX: u32 = 8192;
const MESSAGE_BYTES_MAX: usize = 16 << 10;
const EPOCH_US: i64 = 946_684_800_000_000;

/// Settings under which the relay never holds and never pauses reading.
fn settings(corpus: &Corpus) -> Settings {
    Settings {
        mapping: mapping(corpus),
        window_events: 16,
        in_flight_events: 1 << 20,
        in_flight_bytes: 1 << 30,
        burst_events: 0,
        retention: None,
        report_every: Duration::from_secs(1),
        ..crate::settings::settings(0)
    }
}

fn mapping(corpus: &Corpus) -> MappingSettings {
    MappingSettings {
        tables: corpus.outboxes.clone(),
        message_bytes_max: MESSAGE_BYTES_MAX,
        ..MappingSettings::default()
    }
}

/// Runs one input and returns the kinds of outcome that it produced.
pub(crate) fn run(corpus: &Corpus, input: &[Step]) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    map(corpus, input, &mut seen);
    Harness::new(corpus).run(input, &mut seen);
    seen
}

/// Checks that the mutations reached all the main outcomes, so they are neither too strong nor too weak.
pub(crate) fn assert_coverage(outcomes: &BTreeMap<String, u64>) {
    for start in [
        "event",
        "refused: bad_header",
        "refused: bad_value",
        "refused: null_column",
        "refused: short_string",
        "refused: message_too_large",
        "unreadable: value expected",
        "ignored: other_table",
        "ignored: unknown",
        "session ends: begin",
        "an unreadable row is outstanding",
        "published",
        "stored",
        "request executed",
    ] {
        assert!(
            outcomes.keys().any(|outcome| outcome.starts_with(start)),
            "no input had the outcome {start:?}"
        );
    }
}

/// Runs the mapper alone.
fn map(corpus: &Corpus, input: &[Step], seen: &mut BTreeSet<String>) {
    let mut mapper = Mapper::new(mapping(corpus));
    for step in input {
        let Step::Message(message) = step else { continue };
        let position = Position { commit_lsn: Lsn(u64::MAX), index: u32::MAX };
        seen.insert(match mapper.map_change(message, position) {
            Ok(Item::Event(EventRow { result: Ok(event), .. })) => {
                check(&event.message);
                "event".to_owned()
            }
            Ok(Item::Event(EventRow { result: Err(refused), .. })) => format!("refused: {}", refused.reason),
            Ok(Item::Decision(_)) => "decision".to_owned(),
            Ok(Item::Command(command)) => format!("command: {}", command.verb.as_str()),
            Ok(Item::ReplayControl | Item::Pause(_)) => "replay control".to_owned(),
            Ok(Item::SkippedTable(_)) => "ignored: other_table".to_owned(),
            Ok(Item::BadCommand(_)) => "no command".to_owned(),
            Ok(Item::Ignored(ignored)) => format!("ignored: {}", ignored.as_str()),
            Ok(Item::Description | Item::OtherTable(_)) => "description".to_owned(),
            Ok(Item::ColumnsLost(_)) => "columns lost".to_owned(),
            Err(error) => format!("unreadable: {} expected", error.what),
        });
    }
}

/// A relay and a model of what it may acknowledge.
struct Harness<'a> {
    corpus: &'a Corpus,
    relay: Relay,
    now: Now,
    /// The tables described in this session, and whether each is an outbox.
    described: HashMap<u32, bool>,
    /// The commit position of the transaction that is open.
    open: Option<u64>,
    /// The outstanding rows of this session.
    rows: usize,
    /// The highest position that may be reported while no event has completed.
    safe_position: u64,
}

impl<'a> Harness<'a> {
    fn new(corpus: &'a Corpus) -> Self {
        let now = Now { mono: Duration::ZERO, unix_us: EPOCH_US };
        let mut relay = Relay::new(settings(corpus));
        relay.on_session_start(now);
        Self { corpus, relay, now, described: HashMap::new(), open: None, rows: 0, safe_position: 0 }
    }

    /// Reads the input with the broker down, so that no event completes, and then delivers everything.
    fn run(mut self, input: &[Step], seen: &mut BTreeSet<String>) {
        for step in input {
            match step {
                Step::Message(message) => self.message(message, seen),
                Step::Keepalive(wal_end) => {
                    if self.open.is_none() && self.rows == 0 {
                        self.safe_position = self.safe_position.max(*wal_end);
                    }
                    self.ingest(Frame::Keepalive { wal_end: Lsn(*wal_end), reply_requested: true })
                        .expect("a keepalive is always valid");
                }
                Step::Session => self.session(),
            }
            self.run_outputs();
        }
        self.deliver(seen);
    }

    fn session(&mut self) {
        self.relay.on_session_start(self.now);
        self.described.clear();
        (self.open, self.rows, self.safe_position) = (None, 0, 0);
    }

    fn message(&mut self, message: &[u8], seen: &mut BTreeSet<String>) {
        let frame = frame(message);
        let row = message.first() == Some(&b'I') && self.open.is_some();
        let outstanding = self.outstanding();
        if let Err(error) = self.ingest(frame.clone()) {
            assert!(!row, "a row ended the session: {error}");
            // The main loop restarts the session after a protocol error.
            let why = match error {
                ProtocolError::Nested(_) => "begin inside a transaction".to_owned(),
                ProtocolError::Outside(what) => format!("{what} outside of a transaction"),
                ProtocolError::Mismatch { .. } => "commit of another transaction".to_owned(),
                ProtocolError::Malformed(text) => {
                    text.split(" at byte").next().unwrap_or_default().to_owned()
                }
            };
            seen.insert(format!("session ends: {why}"));
            return self.session();
        }
        match frame {
            Frame::Begin { commit_lsn, .. } => self.open = Some(commit_lsn.0),
            Frame::Commit { end_lsn, .. } => {
                self.open = None;
                if self.rows == 0 {
                    self.safe_position = self.safe_position.max(end_lsn.0);
                }
            }
            Frame::Change(_) => {
                if let Some(table) = wire::described(message) {
                    self.described.insert(table.id, self.corpus.is_outbox(table.schema, table.name));
                }
            }
            Frame::Message { .. } | Frame::Keepalive { .. } | Frame::Skip(_) => {}
        }
        let other = wire::relation_of(message).and_then(|id| self.described.get(&id)) == Some(&false);
        if row && !other {
            assert_eq!(self.outstanding(), outstanding + 1, "an outbox row was skipped: {message:?}");
            self.rows += 1;
            if wire::relation_of(message).is_none_or(|id| !self.described.contains_key(&id)) {
                seen.insert("an unreadable row is outstanding".to_owned());
            }
        } else if row {
            let more = self.outstanding() - outstanding;
            assert!(more <= 1, "a row was counted {more} times");
            self.rows += more;
        } else {
            assert_eq!(
                self.outstanding(),
                outstanding,
                "a message that is not a row became outstanding: {message:?}"
            );
        }
    }

    fn ingest(&mut self, frame: Frame) -> Result<(), ProtocolError> {
        self.now.mono += Duration::from_millis(50);
        self.relay.on_frame(self.now, frame)
    }

    fn outstanding(&self) -> usize {
        self.relay.snapshot(self.now).in_flight_events
    }

    /// Executes outputs while the broker is down and every write to the quarantine fails.
    fn run_outputs(&mut self) {
        while let Some(output) = self.relay.next_output(self.now) {
            match output {
                Output::Check(id) => self.relay.on_slot_check(self.now, id, CheckOutcome::Sound),
                Output::Report(watermark) => {
                    let (Lsn(position), safe_position) = (watermark.lsn(), self.safe_position);
                    assert!(
                        position <= safe_position,
                        "{position} was reported, but only {safe_position} is safe"
                    );
                }
                Output::Task(id, task) => {
                    let known =
                        matches!(&*task, Task::Open { .. } | Task::Positions { .. } | Task::Survey(_));
                    self.relay.on_task_result(self.now, id, known.then(|| task_result(&task)));
                }
                Output::Publish(_) => panic!("something was published without a broker"),
                _ => {}
            }
        }
    }

    /// Lets every publish and every task succeed, and checks that all events complete.
    fn deliver(&mut self, seen: &mut BTreeSet<String>) {
        let outstanding = self.outstanding();
        self.relay.on_broker_state(self.now, Broker::Ready(BrokerLimits { frame_max: FRAME_MAX }));
        let (mut published, mut stored, mut requests) = (0, 0, 0);
        // Ten minutes outlast every backoff.
        for _ in 0..10 {
            self.now.mono += Duration::from_secs(60);
            while let Some(output) = self.relay.next_output(self.now) {
                match output {
                    Output::Check(id) => self.relay.on_slot_check(self.now, id, CheckOutcome::Unreachable),
                    Output::Task(id, task) => {
                        match &*task {
                            Task::Store(rows) => {
                                stored += rows.len();
                                seen.extend(rows[0].due_us.map(|_| "scheduled".to_owned()));
                            }
                            Task::Request { .. } => requests += 1,
                            _ => {}
                        }
                        self.relay.on_task_result(self.now, id, Some(task_result(&task)));
                    }
                    Output::Publish(window) => {
                        published += window.messages.len();
                        self.confirm(&window);
                    }
                    _ => {}
                }
            }
        }
        assert_eq!(self.outstanding(), 0, "all events complete in the end");
        assert_eq!(
            published + stored + requests,
            outstanding,
            "every outstanding row was published, stored or executed"
        );
        let outcomes = [(published, "published"), (stored, "stored"), (requests, "request executed")];
        seen.extend(outcomes.into_iter().filter(|(count, _)| *count > 0).map(|(_, word)| word.to_owned()));
    }

    fn confirm(&mut self, window: &Window) {
        for message in &window.messages {
            check(message);
            assert!(message.header_frame_bytes() <= FRAME_MAX as usize, "a header frame is too large");
        }
        let verdicts = vec![Verdict::Confirmed; window.messages.len()];
        let (window, end, took) = (window.id, WindowEnd::Complete, Duration::ZERO);
        self.relay.on_publish_result(self.now, &PublishResult { window, verdicts, end, took });
    }
}

/// The result of a task on an empty quarantine table.
fn task_result(task: &Task) -> TaskResult {
    let page = PositionPage { positions: Vec::new(), complete: true };
    let output = match task {
        Task::Open { .. } => TaskOutput::Opened {
            parked: Vec::new(),
            discarded: Vec::new(),
            erased: Box::default(),
            undelivered: 0,
            released: false,
            page,
        },
        Task::Positions { .. } => TaskOutput::Positions(page),
        Task::Store(rows) if rows[0].cause.is_waiting() => TaskOutput::Stored { now_us: EPOCH_US },
        Task::Store(_) => TaskOutput::Quarantined { released: Vec::new(), free: Vec::new() },
        Task::Request { .. } | Task::AutoRetry | Task::Delivered(_) => {
            TaskOutput::Changed { rows: 0, aggregates: Vec::new() }
        }
        Task::Refresh(_) => TaskOutput::Refreshed(Vec::new()),
        Task::Page { .. } => TaskOutput::Page { rows: Vec::new(), more: false },
        Task::PutBack(..) | Task::Finish { .. } => TaskOutput::Done,
        Task::Prune { .. } => TaskOutput::Pruned { rows: 0, requests: 0, next: None },
        Task::Read { units, .. } => TaskOutput::Read { rows: Vec::new(), units: units.len() },
        Task::ReadDue { .. } => TaskOutput::Due { rows: Vec::new(), last: None, wait: None },
        Task::Survey(_) => TaskOutput::Surveyed(Box::default()),
        Task::Recount { .. } => TaskOutput::Recounted { undelivered: 0, parked: None },
    };
    TaskResult { output, change: RowCounts::default(), last_decision: 0 }
}

/// A message that the reader refuses is passed on as a change, which ends the session too.
fn frame(message: &[u8]) -> Frame {
    let message = Bytes::copy_from_slice(message);
    decode_frame(message.clone()).map_or(Frame::Change(message), |(frame, _)| frame)
}

/// Checks that the message is within AMQP's limits and has no reserved or duplicate header.
fn check(message: &Message) {
    let texts = [
        &*message.exchange,
        message.routing_key(),
        message.message_id(),
        message.event_type(),
        message.correlation_id().unwrap_or_default(),
        message.content_type(),
    ];
    for text in texts {
        assert!(text.len() <= 255, "a short string of {} bytes", text.len());
    }
    assert!(message.body().len() <= MESSAGE_BYTES_MAX, "a body of {} bytes", message.body().len());
    let mut names: Vec<&str> = message.headers().map(|(name, _)| name).collect();
    for name in &names {
        assert!(name.len() <= 255, "a header's name of {} bytes", name.len());
        assert!(!name.starts_with("postrider_") && !["CC", "BCC"].contains(name), "the header {name}");
    }
    names.sort_unstable();
    assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "two headers of one name: {names:?}");
}
