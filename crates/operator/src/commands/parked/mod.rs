//! `postrider parked`: lists, shows, retries or discards messages in a consumer's parking queue.
//!
//! A quorum queue counts a delivery against each message that is not put back properly. The queue is therefore
//! closed after an error or a signal too, and `list` and `show` print after closing it, unless the output is too large to hold.

pub(crate) mod arguments;
mod delayed;
mod format;
mod interrupt;
mod send_back;

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context, bail};
use postrider_config::{Config, build};
use postrider_rabbitmq::{ParkedMessage, ParkingQueue};
use postrider_terminal::table::{self, print_table};
use postrider_terminal::{notice, print_json};

use self::arguments::{Parked, Selection};
use self::format::{Details, Summary};
use self::interrupt::InterruptGuard;
use self::send_back::{Destination, InboxCheck, Outcome, Report};
use crate::exit::EXIT_USAGE;
use crate::listing::Listing;

/// How many messages are read at a time unless `--limit` is given.
const BATCH: u16 = 100;

/// Runs a subcommand of `postrider parked`.
pub(crate) async fn parked(config: &Config, command: &Parked) -> anyhow::Result<ExitCode> {
    match command {
        Parked::List { selection, output } => {
            let summarize = |message: &ParkedMessage| Ok(Summary::of(message));
            list(&inspect(config, selection, summarize).await?.0, output.json)
        }
        Parked::Show { payload, selection, output } => {
            let mut listing = Listing::new(output.json);
            let show = |message: &ParkedMessage| listing.push(&Details::of(message, *payload), Details::text);
            let (_, counts) = inspect(config, selection, show).await?;
            listing.end()?;
            counts.require_match(selection).map(|()| ExitCode::SUCCESS)
        }
        Parked::Retry { consumer, to_queue, by_exchange, args } => {
            let (selection, json) = (args.selection("retry")?, args.output.json);
            let inbox = InboxCheck::open(config, consumer.as_deref()).await?;
            let destination = Destination { to_queue: to_queue.as_deref(), by_exchange: *by_exchange };
            let (code, counts) = with_queue(config, selection, args.all, async |reader| {
                retry(reader, &inbox, &destination, json).await
            })
            .await?;
            counts.require_match(selection)?;
            counts.require_all(args.all, code)
        }
        Parked::Discard { yes, unmarked, args } => {
            let (selection, json) = (args.selection("discard")?, args.output.json);
            if !*yes {
                let weigh = |message: &ParkedMessage| Ok((message.is_marked(), message.body().len() as u64));
                let (messages, counts) = inspect(config, selection, weigh).await?;
                let code = preview_discard(&messages, &selection.queue, *unmarked, json)?;
                if args.all && selection.limit.is_none() && counts.unread() > 0 {
                    notice(&format!(
                        "--yes also applies to the other {}",
                        table::count(counts.unread().into(), "message")
                    ));
                }
                return counts.require_match(selection).map(|()| code);
            }
            let (code, counts) = with_queue(config, selection, args.all, async |reader| {
                discard(reader, *unmarked, json).await
            })
            .await?;
            counts.require_match(selection)?;
            counts.require_all(args.all, code)
        }
    }
}

/// Opens the queue, runs `action`, and puts the remaining messages back whatever its result is.
async fn with_queue<T>(
    config: &Config,
    selection: &Selection,
    all: bool,
    action: impl AsyncFnOnce(&mut QueueReader<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<(T, Counts)> {
    let settings = postrider_rabbitmq::Settings {
        connection_name: "postrider parked".to_owned(),
        ..build::publisher(config)?
    };
    let guard = InterruptGuard::start().context("listen for signals")?;
    let limit = selection.limit.unwrap_or(BATCH);
    let queue = Box::pin(ParkingQueue::open(&settings, &selection.queue, limit)).await?;
    let counts = Counts { waiting: queue.waiting(), limit, ..Counts::default() };
    let is_unlimited = all && selection.limit.is_none();
    let mut reader = QueueReader { queue, selection, guard, counts, is_unlimited };
    let result = Box::pin(action(&mut reader)).await;
    let (read, waiting, quorum) = (reader.counts.read, reader.queue.waiting(), reader.queue.is_quorum());
    let closed = Box::pin(reader.queue.close()).await;
    let value = result?;
    closed?;
    reader.guard.finish();
    if waiting > read {
        notice(&format!("read the first {read} of {waiting} messages; raise --limit to read more"));
    }
    if quorum && let Some(text) = delayed::notice(config, &settings, &selection.queue).await {
        notice(&text);
    }
    Ok((value, reader.counts))
}

/// Returns what `keep` makes of each selected message. They are already back in the queue.
async fn inspect<T>(
    config: &Config,
    selection: &Selection,
    mut keep: impl FnMut(&ParkedMessage) -> anyhow::Result<T>,
) -> anyhow::Result<(Vec<T>, Counts)> {
    with_queue(config, selection, false, async |reader| {
        let mut messages = Vec::new();
        while let Some(message) = reader.next().await? {
            messages.push(keep(&message)?);
        }
        Ok(messages)
    })
    .await
}

/// Reads the selected messages from a parking queue.
struct QueueReader<'a> {
    queue: ParkingQueue,
    selection: &'a Selection,
    guard: InterruptGuard,
    counts: Counts,
    /// Whether to read all messages that the queue had at the start. One that is parked again later is not among them.
    is_unlimited: bool,
}

impl QueueReader<'_> {
    /// Returns the next message that matches the selection, or `None` at the end and after a signal.
    async fn next(&mut self) -> anyhow::Result<Option<ParkedMessage>> {
        if self.guard.is_interrupted() {
            return Ok(None);
        }
        while let Some(message) = self.read().await? {
            self.counts.read += 1;
            let ids = &self.selection.id;
            if ids.is_empty() || ids.iter().any(|id| message.message_id() == Some(id)) {
                self.counts
                    .found_ids
                    .extend(ids.iter().filter(|id| message.message_id() == Some(id)).cloned());
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    async fn read(&mut self) -> anyhow::Result<Option<ParkedMessage>> {
        let message = Box::pin(self.queue.next()).await?;
        let count = u16::try_from(self.counts.unread()).map_or(BATCH, |unread| unread.min(BATCH));
        // If so many messages stay in the queue, the others probably would too.
        if message.is_some() || !self.is_unlimited || count == 0 || self.queue.kept() >= usize::from(BATCH) {
            return Ok(message);
        }
        self.queue.read_more(count);
        Ok(Box::pin(self.queue.next()).await?)
    }
}

#[derive(Default)]
struct Counts {
    /// The length of the queue at the start.
    waiting: u32,
    /// The size of the first batch.
    limit: u16,
    read: u32,
    found_ids: BTreeSet<String>,
}

impl Counts {
    fn unread(&self) -> u32 {
        self.waiting.saturating_sub(self.read)
    }

    /// Fails if the queue is empty, or if one of the ids was not found.
    fn require_match(&self, selection: &Selection) -> anyhow::Result<()> {
        let missing = selection.id.iter().filter(|id| !self.found_ids.contains(*id));
        let missing: Vec<_> = missing.map(|id| format!("{id:?}")).collect();
        if self.read == 0 || !missing.is_empty() {
            let ids = if missing.is_empty() { String::new() } else { format!(": {}", missing.join(", ")) };
            bail!("find such a message among the first {} of queue {:?}{ids}", self.read, selection.queue);
        }
        Ok(())
    }

    /// Returns `code`, or fails if `--all` has not reached the end of the queue.
    fn require_all(&self, all: bool, code: ExitCode) -> anyhow::Result<ExitCode> {
        // A quorum queue reports a length of 0 while its leader is slow to answer.
        let may_have_more = self.waiting == 0 && self.read == u32::from(self.limit);
        if all && (self.unread() > 0 || may_have_more) {
            bail!("read the whole queue: the messages after the first {} stay in it", self.read);
        }
        Ok(code)
    }
}

fn list(messages: &[Summary], json: bool) -> anyhow::Result<ExitCode> {
    if json {
        return print_json(&messages).map(|()| ExitCode::SUCCESS);
    }
    print_table(&format::HEADER, messages.iter().map(Summary::cells))?;
    Ok(ExitCode::SUCCESS)
}

async fn retry(
    reader: &mut QueueReader<'_>,
    inbox: &InboxCheck,
    destination: &Destination<'_>,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let mut report = Report::new(json);
    let sent = async {
        while let Some(message) = reader.next().await? {
            let outcome = send_back::send(&mut reader.queue, inbox, destination, &message).await?;
            report.record(&message, outcome)?;
        }
        anyhow::Ok(())
    };
    let sent = sent.await;
    let code = report.end()?;
    sent.context(
        "send parked messages back; messages not listed as sent stay parked, but a copy may have been \
         published",
    )?;
    Ok(code)
}

/// Deletes the selected messages. Those without the parking header are kept unless `unmarked` is set, because
/// a mistyped queue name could otherwise empty a consumer's work queue.
async fn discard(reader: &mut QueueReader<'_>, unmarked: bool, json: bool) -> anyhow::Result<ExitCode> {
    let mut report = Report::new(json);
    while let Some(message) = reader.next().await? {
        if message.is_marked() || unmarked {
            reader.queue.discard(&message).await?;
            report.record(&message, Outcome::Discarded)?;
        } else {
            let why = format!(
                "it has no header inbox_parked_reason: check that {:?} is a parking queue, and add \
                 --unmarked to discard it anyway",
                reader.selection.queue
            );
            report.record(&message, Outcome::Left { why })?;
        }
    }
    report.end()
}

/// Reports what `discard --yes` would delete. Each of `messages` has whether it is marked, and its size.
fn preview_discard(
    messages: &[(bool, u64)],
    queue: &str,
    unmarked: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let (marked, others): (Vec<_>, Vec<_>) = messages.iter().copied().partition(|(is_marked, _)| *is_marked);
    if messages.is_empty() {
        // This prints the empty JSON array.
        let _ = Report::new(json).end()?;
    }
    if !marked.is_empty() {
        notice(&format!(
            "discarding loses {} ({}) permanently; add --yes to confirm",
            table::count(marked.len() as u64, "parked message"),
            total_size(&marked)
        ));
    }
    if !others.is_empty() {
        let have = if others.len() == 1 { "has" } else { "have" };
        let (effect, flags) =
            if unmarked { ("loses", "--yes") } else { ("does not touch", "--unmarked and --yes") };
        notice(&format!(
            "discarding {effect} {} ({}) that {have} no header inbox_parked_reason: check \
             that {queue:?} is a parking queue; to discard them, add {flags}",
            table::count(others.len() as u64, "message"),
            total_size(&others)
        ));
    }
    Ok(ExitCode::from(EXIT_USAGE))
}

fn total_size(messages: &[(bool, u64)]) -> String {
    table::bytes(messages.iter().map(|(_, bytes)| bytes).sum::<u64>())
}
