//! Presents the result of a comparison.

use std::collections::BTreeMap;

use indicatif::HumanCount;
use postrider_postgres::internal::operator::{InboxLookup, Scan};
use postrider_rabbitmq::internal::QueueLength;
use postrider_relay::internal::ShellCommand;
use postrider_relay::rfc3339_us;
use serde::Serialize;

use super::comparison::{Outcome, PRUNED};
use super::fix::Fix;
use crate::cli::Verify;
use crate::commands::find::{self, Event};
use crate::output::table::{count, escape};

/// The output of `--json`.
#[derive(Serialize)]
pub(super) struct Report {
    handled: u64,
    waiting: u64,
    pub(super) missing: u64,
    unknown: u64,
    /// The latest missing events.
    events: Vec<Event>,
    /// The commands that send all missing events.
    next_steps: Vec<String>,
    /// Null without `--queue`, or if the broker has not reported the queue's length.
    queue: Option<Queue>,
    since: Option<String>,
    until: Option<String>,
    #[serde(skip)]
    outcome: Outcome,
    /// The replay goes to the consumer's queue, whatever its bindings.
    #[serde(skip)]
    is_direct: bool,
}

#[derive(Serialize)]
struct Queue {
    messages: u64,
    parked: u64,
}

impl Report {
    pub(super) fn new(
        mut outcome: Outcome,
        args: &Verify,
        length: Option<QueueLength>,
        since: Option<String>,
        until: Option<String>,
    ) -> Self {
        let queue = args.queue.as_ref().filter(|_| !outcome.fix.has_extra_routes);
        let hash_exchange = length.as_ref().and_then(|length| length.hash_exchange.as_ref());
        let replay = |fix: &Fix| {
            let replay = ShellCommand::new("postrider replay");
            fix.with_options(match (queue, hash_exchange) {
                (Some(_), Some(exchange)) => replay.option("--exchange", exchange),
                (Some(queue), None) => replay.option("--queue", queue),
                (None, _) => replay,
            })
        };
        let mut events = std::mem::take(&mut outcome.events);
        for event in &mut events {
            event.next_step = event.id.as_ref().map(|id| replay(&outcome.fix).option("--id", id).to_string());
        }
        Self {
            handled: outcome.handled,
            waiting: outcome.waiting.values().sum(),
            missing: outcome.fix.missing,
            unknown: outcome.unknown.values().sum(),
            events,
            next_steps: outcome.fix.commands(replay, &args.filter),
            queue: length.map(|length| Queue { messages: length.messages, parked: length.parked }),
            since,
            until,
            outcome,
            is_direct: queue.is_some(),
        }
    }

    pub(super) fn page(&self) -> String {
        let parts = |counts: &BTreeMap<&str, u64>| {
            counts
                .iter()
                .map(|(why, number)| format!("{} {why}", HumanCount(*number)))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let second = |time_us| rfc3339_us(time_us).and_then(|time| Some(time.get(..19)?.to_owned() + "Z"));
        let period = self.outcome.fix.period();
        let period = period
            .and_then(|(first, last)| Some(format!("between {} and {}", second(first)?, second(last)?)));
        let mut lines = vec![
            ("handled", self.handled, String::new()),
            ("waiting", self.waiting, parts(&self.outcome.waiting)),
            ("missing", self.missing, period.unwrap_or_default()),
            ("unknown", self.unknown, parts(&self.outcome.unknown)),
        ];
        if let Some(Queue { messages, parked }) = self.queue {
            lines.push(("queue", messages, format!("and {} in the parking queue", HumanCount(parked))));
        }
        let line = |(name, number, detail): &(&str, u64, String)| {
            format!("{name:7}{:>10}   {detail}", HumanCount(*number).to_string()).trim_end().to_owned() + "\n"
        };
        let mut page: String = lines.iter().map(line).collect();
        if !self.events.is_empty() {
            page.extend(["\n", &find::table(&self.events), "\n"]);
        }
        page.extend(self.next_steps.iter().map(|step| format!("next: {}\n", escape(step))));
        page
    }

    /// What an operator needs to know in order to judge the result, or before running its commands.
    pub(super) fn remarks(&self, scan: &Scan<'_>, inbox: &InboxLookup<'_>) -> Vec<String> {
        let mut remarks = Vec::new();
        let mut add = |applies: bool, remark: &str| remarks.extend(applies.then(|| remark.to_owned()));
        add(
            self.handled + self.waiting + self.missing + self.unknown == 0,
            "the outbox has no event that matches the filters and --bind, so nothing was compared",
        );
        add(
            self.outcome.unknown.contains_key(PRUNED) && !inbox.knows_window(),
            "more events may be unknown than necessary, because the role may not read postrider.inbox_window",
        );
        if self.missing == 0 {
            return remarks;
        }
        let fix = &self.outcome.fix;
        add(
            self.missing > self.events.len() as u64,
            &format!(
                "showing only the last {}; the replay sends all",
                count(self.events.len() as u64, "missing event")
            ),
        );
        add(
            self.queue.as_ref().is_some_and(|queue| queue.messages + queue.parked > 0),
            "the missing events may be among the messages that are still in the queue or parked",
        );
        add(
            self.handled == 0,
            "the inbox has completed none of the events; if the consumer claims other keys than the message ids, they \
             may not be missing",
        );
        add(
            fix.has_sequence_numbers,
            "a consumer that checks sequence numbers skips an event as stale once its aggregate is past it; such an event \
             stays missing after a replay",
        );
        add(
            !self.is_direct,
            "the replay takes the events' own routes, so check the bindings of the consumer's queue first",
        );
        add(
            fix.sends_others(),
            "there are too many missing events to list, so the replay may also send discarded events, pruned ones and \
             those of other consumers; verify shorter periods to avoid that",
        );
        add(
            !scan.gaps().is_empty(),
            "the relay has a gap, which may affect other consumers too; see postrider recover",
        );
        match scan.problem() {
            Some(problem) => add(true, &format!("the replay needs a relay, which cannot run: {problem}")),
            None => add(!scan.is_active(), "the replay needs a relay, and none is running"),
        }
        remarks
    }
}
