//! `postrider parked`: lists, shows, retries or discards messages in a consumer's parking queue.
//!
//! Messages are read without being acknowledged and requeued at the end, so killing the command loses
//! nothing.

mod page;
mod send_back;

use std::process::ExitCode;

use anyhow::{Context, bail};
use postrider_rabbitmq::{ParkedMessage, ParkingQueue};

use super::EXIT_USAGE;
use crate::cli::{ActionArgs, Parked, Selection};
use crate::config::Config;
use crate::config::build;
use crate::output::table::{self, JsonArray};
use page::Summary;
use send_back::{Destination, InboxCheck, Outcome, Report};

pub(crate) async fn parked(config: &Config, command: &Parked) -> anyhow::Result<ExitCode> {
    match command {
        Parked::List { selection, output } => {
            list(QueueReader::open(config, selection).await?, output.json).await
        }
        Parked::Show { payload, selection, output } => {
            show(QueueReader::open(config, selection).await?, *payload, output.json).await
        }
        Parked::Retry { consumer, to_queue, by_exchange, args } => {
            let selection = args.selection("retry")?;
            let inbox = InboxCheck::open(config, consumer.as_deref()).await?;
            let destination = Destination { to_queue: to_queue.as_deref(), by_exchange: *by_exchange };
            retry(QueueReader::open(config, selection).await?, &inbox, &destination, args).await
        }
        Parked::Discard { yes, unmarked, args } => {
            let reader = QueueReader::open(config, args.selection("discard")?).await?;
            if *yes {
                discard(reader, *unmarked, args).await
            } else {
                preview_discard(reader, *unmarked, args).await
            }
        }
    }
}

/// Reads the selected messages from a parking queue.
struct QueueReader<'a> {
    queue: ParkingQueue,
    selection: &'a Selection,
    read: u32,
    found: u32,
}

impl<'a> QueueReader<'a> {
    async fn open(config: &Config, selection: &'a Selection) -> anyhow::Result<Self> {
        let settings = postrider_rabbitmq::Settings {
            connection_name: "postrider parked".to_owned(),
            ..build::publisher(config)?
        };
        let queue = Box::pin(ParkingQueue::open(&settings, &selection.queue, selection.limit)).await?;
        Ok(Self { queue, selection, read: 0, found: 0 })
    }

    /// Returns the next message that matches the selection.
    async fn next(&mut self) -> anyhow::Result<Option<ParkedMessage>> {
        while let Some(message) = self.queue.next().await? {
            self.read += 1;

            let ids = &self.selection.id;
            if ids.is_empty() || ids.iter().any(|id| message.message_id() == Some(id)) {
                self.found += 1;
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// Requeues the unacknowledged messages and prints any warnings.
    async fn close(self) -> anyhow::Result<()> {
        let Self { queue, read, .. } = self;
        let waiting = queue.waiting();
        queue.close().await?;
        if waiting > read {
            table::print_stderr(&format!(
                "postrider: read the first {read} of {waiting} messages; raise --limit to read more"
            ));
        }

        Ok(())
    }
}

async fn list(mut reader: QueueReader<'_>, json: bool) -> anyhow::Result<ExitCode> {
    let mut messages = Vec::new();
    while let Some(message) = reader.next().await? {
        messages.push(Summary::of(&message));
    }
    reader.close().await?;
    if json {
        return table::print_json(&messages);
    }
    table::print_table(&page::HEADER, &messages.iter().map(Summary::cells).collect::<Vec<_>>())?;
    Ok(ExitCode::SUCCESS)
}

async fn show(mut reader: QueueReader<'_>, payload: bool, json: bool) -> anyhow::Result<ExitCode> {
    let mut array = json.then(JsonArray::default);
    while let Some(message) = reader.next().await? {
        match &mut array {
            Some(array) => array.print(&[page::Details::of(&message, payload)])?,
            None => table::print(&page::page(&message, payload, reader.found == 1))?,
        }
    }
    if let Some(array) = array {
        array.end()?;
    }
    end(reader).await
}

async fn retry(
    mut reader: QueueReader<'_>,
    inbox: &InboxCheck,
    destination: &Destination<'_>,
    args: &ActionArgs,
) -> anyhow::Result<ExitCode> {
    let mut report = Report::new(args.output.json);
    let sent = async {
        while let Some(message) = reader.next().await? {
            let outcome = send_back::send(&mut reader.queue, inbox, destination, &message).await?;
            report.record(&message, outcome)?;
        }
        anyhow::Ok(())
    };
    let sent = sent.await;
    let left = report.end()?;
    sent.context(
        "send parked messages back; messages not listed as sent stay parked, but a copy may have been \
         published",
    )?;
    let code = end(reader).await?;
    Ok(if left > 0 { ExitCode::FAILURE } else { code })
}

/// Deletes the selected messages. Those without the parking header are kept unless `unmarked` is set, because
/// a mistyped queue name could otherwise empty a consumer's work queue.
async fn discard(mut reader: QueueReader<'_>, unmarked: bool, args: &ActionArgs) -> anyhow::Result<ExitCode> {
    let mut report = Report::new(args.output.json);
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
    let left = report.end()?;
    let code = end(reader).await?;
    Ok(if left > 0 { ExitCode::FAILURE } else { code })
}

/// Reports what `discard --yes` would delete.
async fn preview_discard(
    mut reader: QueueReader<'_>,
    unmarked: bool,
    args: &ActionArgs,
) -> anyhow::Result<ExitCode> {
    let (mut marked, mut others) = (Totals::default(), Totals::default());
    while let Some(message) = reader.next().await? {
        let totals = if message.is_marked() { &mut marked } else { &mut others };
        totals.messages += 1;
        totals.bytes += message.body().len();
    }
    if reader.found == 0 {
        Report::new(args.output.json).end()?;
        return end(reader).await;
    }
    let queue = &reader.selection.queue;
    reader.close().await?;
    if marked.messages > 0 {
        table::print_stderr(&format!(
            "postrider: discarding loses {} parked messages ({}) permanently; add --yes to confirm",
            marked.messages,
            marked.size()
        ));
    }
    if others.messages > 0 {
        let (effect, flags) =
            if unmarked { ("loses", "--yes") } else { ("does not touch", "--unmarked and --yes") };
        table::print_stderr(&format!(
            "postrider: discarding {effect} {} messages ({}) that have no header inbox_parked_reason: check \
             that {queue:?} is a parking queue; to discard them, add {flags}",
            others.messages,
            others.size()
        ));
    }
    Ok(ExitCode::from(EXIT_USAGE))
}

#[derive(Default)]
struct Totals {
    messages: u32,
    bytes: usize,
}

impl Totals {
    fn size(&self) -> String {
        table::bytes(i64::try_from(self.bytes).unwrap_or(i64::MAX))
    }
}

/// Closes the reader. Fails if no message matched.
async fn end(reader: QueueReader<'_>) -> anyhow::Result<ExitCode> {
    let (found, read, queue) = (reader.found, reader.read, &reader.selection.queue);
    reader.close().await?;
    if found == 0 {
        bail!("find such a message among the first {read} of queue {queue:?}");
    }
    Ok(ExitCode::SUCCESS)
}
