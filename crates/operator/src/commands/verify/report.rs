//! Presents the result of a comparison.

use indicatif::HumanCount;
use postrider_config::{Loaded, SecretUrl};
use postrider_lookup::comparison::missing::Part;
use postrider_lookup::comparison::outcome::{LeftOut, Outcome, Shown, Unproven};
use postrider_lookup::comparison::reason::Reason;
use postrider_lookup::comparison::subject::Subject;
use postrider_lookup::evidence::scan::Scan;
use postrider_lookup::inbox::InboxLookup;
use postrider_lookup::states::Event;
use postrider_rabbitmq::QueueLength;
use postrider_relay::{ShellCommand, rfc3339_us};
use postrider_terminal::table::{Table, count, escape, escape_or_dash, quoted_list};
use serde::Serialize;

use super::arguments::Verify;
use super::repair::Repair;
use crate::event_table;

/// The output of `--json`.
#[derive(Serialize)]
pub(super) struct Report {
    consumer: String,
    handled: u64,
    waiting: u64,
    missing: u64,
    unknown: u64,
    /// The latest missing events.
    pub(super) events: Vec<Event>,
    /// The command that sends all missing events, unless there are none or it has just run.
    next_steps: Vec<String>,
    /// The number of events that `--repair` has asked the relay to send.
    replayed: Option<u64>,
    /// Null without `--queue`, or if the broker has not reported the queue's length.
    queue: Option<Queue>,
    since: Option<String>,
    until: Option<String>,
    /// How many of the waiting and unknown events do not pass.
    unproven: u64,
    unproven_events: Vec<Unproven>,
    /// The values of `--id` that have selected no row.
    absent_ids: Vec<String>,
    /// The time of the latest pruned event, if that is within the period.
    pruned_until: Option<String>,
    #[serde(skip)]
    outcome: Outcome,
    #[serde(skip)]
    repair_problems: Vec<String>,
}

#[derive(Serialize)]
struct Queue {
    messages: u64,
    parked: u64,
}

impl Report {
    /// `period` has the times of `--since` and `--until`.
    pub(super) fn new(
        mut outcome: Outcome,
        subject: &Subject<'_>,
        length: Option<&QueueLength>,
        (since, until): (Option<String>, Option<String>),
        repair: Option<Repair>,
    ) -> Self {
        Self {
            consumer: subject.name.to_owned(),
            handled: outcome.handled,
            waiting: outcome.waiting.total(),
            missing: outcome.missing.events,
            unknown: outcome.unknown.total(),
            events: Vec::new(),
            next_steps: Vec::new(),
            replayed: repair.as_ref().map(|repair| repair.events),
            queue: length.map(|length| Queue { messages: length.messages, parked: length.parked }),
            since: since.or_else(|| subject.since.clone()),
            until,
            unproven: outcome.unproven.total(),
            unproven_events: std::mem::take(&mut outcome.unproven_events),
            absent_ids: std::mem::take(&mut outcome.absent_ids),
            pruned_until: outcome.pruned_until.take(),
            outcome,
            repair_problems: repair.unwrap_or_default().problems,
        }
    }

    /// Adds the missing events, and the commands that send them. `ids` are the values of `--id`, which `repair` lacks.
    pub(super) fn add_steps(&mut self, repair: &ShellCommand, ids: &[String]) {
        let with_step = |Shown { mut event, id }| {
            event.next_step = Some(repair.clone().option("--id", &id).to_string());
            event
        };
        self.events = self.outcome.shown.drain(..).map(with_step).collect();
        if self.missing > 0 && self.replayed.is_none() {
            let command = ids.iter().fold(repair.clone(), |command, id| command.option("--id", id));
            self.next_steps.push(command.to_string());
        }
    }

    pub(super) fn passes(&self) -> bool {
        let is_repaired = self.replayed.is_some() && self.repair_problems.is_empty();
        (self.missing == 0 || is_repaired) && self.unproven().is_none()
    }

    /// The last line of the output, which says what the comparison has not proved.
    pub(super) fn unproven(&self) -> Option<String> {
        let events = (self.unproven > 0).then(|| self.outcome.unproven.describe());
        let ids = (!self.absent_ids.is_empty()).then(|| {
            format!(
                "the outbox has no row within the filters, which include the default of --until, for --id {}",
                quoted_list(&self.absent_ids)
            )
        });
        let period = self
            .pruned_until
            .as_ref()
            .map(|time| format!("events up to {time} have been pruned, so give a later --since, or none"));
        let parts: Vec<_> = [events, ids, period].into_iter().flatten().collect();
        (!parts.is_empty()).then(|| format!("unproven: {}", parts.join("; ")))
    }

    pub(super) fn page(&self) -> String {
        let second = |time_us| rfc3339_us(time_us).and_then(|time| Some(time.get(..19)?.to_owned() + "Z"));
        let period = self.outcome.missing.times;
        let period = period
            .and_then(|(first, last)| Some(format!("between {} and {}", second(first)?, second(last)?)));
        let mut lines = vec![
            ("handled", self.handled, String::new()),
            ("waiting", self.waiting, self.outcome.waiting.describe()),
            ("missing", self.missing, period.unwrap_or_default()),
            ("unknown", self.unknown, self.outcome.unknown.describe()),
        ];
        if let Some(Queue { messages, parked }) = self.queue {
            lines.push(("queue", messages, format!("and {} in the parking queue", HumanCount(parked))));
        }
        let line = |(name, number, detail): &(&str, u64, String)| {
            format!("{name:7}{:>10}   {detail}", HumanCount(*number).to_string()).trim_end().to_owned() + "\n"
        };
        let mut page: String = lines.iter().map(line).collect();
        if !self.events.is_empty() {
            page.extend(["\n", &event_table::table(&self.events), "\n"]);
        }
        if self.unproven > 0 {
            let cells = |event: &Unproven| {
                let [id, message_id] = [&event.id, &event.message_id].map(|id| escape_or_dash(id.as_deref()));
                vec![id, message_id, event.reason.text().to_owned()]
            };
            let rows: Vec<_> = self.unproven_events.iter().map(cells).collect();
            let gap = if self.events.is_empty() { "\n" } else { "" };
            page.extend([gap, &Table::new(&["id", "message id", "unproven"]).render(&rows), "\n"]);
        }
        page.extend(self.next_steps.iter().map(|step| format!("next: {}\n", escape(step))));
        if let Some(events) = self.replayed.filter(|events| *events > 0 && self.repair_problems.is_empty()) {
            let events = count(events, "event");
            page.extend(["replayed ", &events, "; repeat verify when the consumer has caught up\n"]);
        }
        page
    }

    pub(super) fn password_remark(&self, loaded: &Loaded, args: &Verify) -> Option<String> {
        let in_url = args.inbox_url.as_ref().is_some_and(|url| SecretUrl::new(url).has_password());
        (!self.next_steps.is_empty() && (in_url || loaded.options.has_password()))
            .then(|| "the printed command hides the password that you gave; put it back".to_owned())
    }

    /// What an operator needs to know in order to judge the result, or before a repair. `is_direct` says that a repair goes to the
    /// consumer's queue, whatever its bindings.
    pub(super) fn remarks(
        &self,
        subject: &Subject<'_>,
        scan: &Scan<'_>,
        inbox: &InboxLookup<'_>,
        is_direct: bool,
    ) -> Vec<String> {
        let (mut remarks, unknown) = (Vec::new(), &self.outcome.unknown);
        let mut add = |applies: bool, remark: &str| remarks.extend(applies.then(|| remark.to_owned()));
        let has_any = |reasons: &[Reason]| reasons.iter().any(|reason| unknown.of(*reason) > 0);
        add(
            self.handled + self.waiting + self.missing + self.unknown == 0,
            "the outbox has no event for this consumer within the filters, so nothing was compared",
        );
        add(
            has_any(&[Reason::PossiblyPruned, Reason::ProbablyLost, Reason::ProbablyLostTimer])
                && !inbox.knows_window(),
            "more events may be unknown than necessary, because the role may not read postrider.inbox_window",
        );
        add(
            has_any(&[Reason::OlderThanRelay]),
            "to leave out the rows from before the relay, give --since with the time of its set-up, which is created_at \
             in postrider.relay",
        );
        add(
            has_any(&[Reason::FilteredBeforeUpdate, Reason::FilteredSinceUpdate]),
            "the table has updates, so outbox.only does not show which rows were sent; leave out the rows that it excludes \
             with --type or --bind, or let the relay mark the rows that it sends",
        );
        if let Some(left_out) = &self.outcome.left_out {
            add(true, &describe_left_out(left_out, subject));
        }
        if self.missing == 0 {
            return remarks;
        }
        add(
            self.missing > self.events.len() as u64,
            &format!(
                "showing only the last {}; a repair sends all",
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
            self.outcome.missing.has_sequence_number,
            "a consumer that checks sequence numbers skips an event as stale once its aggregate is past it; such an event \
             stays missing after a replay, until you accept its loss with postrider inbox discard --remember",
        );
        add(
            !is_direct,
            "the replay takes the events' own routes, so check the bindings of the consumer's queue first",
        );
        add(!self.outcome.other_exchanges.is_empty(), &self.describe_other_exchanges(subject));
        add(
            subject.queue.is_some() && subject.bind.is_empty(),
            "without --bind, the events of other consumers count as missing too; give the queue's patterns with --bind, \
             or --bind '#' for all events, to replay only to this queue",
        );
        add(
            subject.since.is_some() && scan.table_without_times().is_some() && !scan.has_commit_times(),
            "a table has no event time and track_commit_timestamp is off, so its rows from before the consumer's start count \
             as missing too",
        );
        add(
            !scan.gaps().is_empty(),
            "the relay has a gap, which may affect other consumers too; see postrider recover",
        );
        match scan.problem() {
            Some(problem) => add(true, &format!("the replay needs a relay, which cannot run: {problem}")),
            None => add(!scan.is_active(), "the replay needs a relay, and none is running"),
        }
        remarks.extend(self.repair_problems.iter().cloned());
        remarks
    }

    fn describe_other_exchanges(&self, subject: &Subject<'_>) -> String {
        let names = quoted_list(&self.outcome.other_exchanges);
        let noun = if self.outcome.other_exchanges.len() == 1 { "exchange" } else { "exchanges" };
        let replay = if self.outcome.missing.has_any(Part::Apart) {
            ", so their replay takes their own routes instead of going to the queue"
        } else {
            ""
        };
        let fix = match subject.section {
            Some(_) => "check the bindings that lead from there to the consumer's exchange",
            None => "give --exchange with the exchange to which its queue is bound",
        };
        format!(
            "there are missing events of the {noun} {names}, which may not be meant for this consumer{replay}; {fix}"
        )
    }
}

fn describe_left_out(LeftOut { message_id, event_type, route }: &LeftOut, subject: &Subject<'_>) -> String {
    let facts: Vec<_> = event_type.iter().map(|name| format!("type {name:?}")).chain(route.clone()).collect();
    let facts = if facts.is_empty() { String::new() } else { format!(" ({})", facts.join(", ")) };
    let (what, fix) = match subject.section {
        Some(_) => (
            "its section or --type leaves",
            "compare the section with the queue's bindings, unless you have removed their pattern from it",
        ),
        None => (
            "the options leave",
            "correct --bind, --exchange or --type unless another run of verify covers them",
        ),
    };
    format!(
        "the consumer has received events that {what} out, such as the message {message_id:?}{facts}; a loss of such events \
         goes unnoticed, so {fix}"
    )
}
