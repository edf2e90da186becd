//! `postrider erase`: removes some events' data from the tables that can keep it, and stops the relays from sending them.

pub(crate) mod arguments;
mod consumers;
mod messages;
mod places;
mod queries;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use postrider_config::Config;
use postrider_lookup::events::EventFilter;
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{Admin, Error, Reason, RelayTarget};
use postrider_relay::ShellCommand;
use postrider_terminal::table::{count, escape, escape_or_dash};
use postrider_terminal::{notice, print, print_json, suggest};
use serde::Serialize;

use self::arguments::Erase;
use self::consumers::Consumers;
use self::places::{FormerTables, Unreached};
use self::queries::rows::{EventName, SelectedRows};
use self::queries::scope::Scope;
use self::queries::timers::SelectedTimers;
use self::queries::{StoredElsewhere, StoredRows};
use crate::connection::connect_to_relay;
use crate::decisions::backlogs::wait_for_backlogs;
use crate::decisions::unread_report::UnreadJson;
use crate::exit::{exit_code, failure, unconfirmed};
use crate::selection;

const QUARANTINE: &str = "postrider.quarantine";
const TIMER: &str = "postrider.timer";

/// The output of `--json`.
#[derive(Default, Serialize)]
struct ResultJson {
    /// False without `--yes`, when the rows are only counted.
    erased: bool,
    /// The number of rows in each table.
    rows: BTreeMap<String, u64>,
    /// The stored events that were undelivered, and are now discarded.
    discarded: u64,
    /// The events that a relay has neither stored nor acknowledged, and drops unless it has sent them.
    #[serde(flatten)]
    unread: UnreadJson,
    /// The latest of those events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unread_events: Vec<EventName>,
    /// The relays that are not affected, because they read other tables.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    other_relays: Vec<String>,
    /// The matching events that those relays store.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stored_elsewhere: Vec<StoredElsewhere>,
    /// The events that were at the broker, and that it has confirmed.
    delivered: u64,
    /// The relays that may still send some of the events.
    behind: Vec<String>,
    /// The relays that may still have copies in `postrider.captured` or `postrider.existing`.
    copies: Vec<String>,
    /// The described consumers that have an inbox.
    consumers: Vec<consumers::Outcome>,
    /// The places that may still have the payloads, and that `--except` does not name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unreached: Vec<Unreached>,
    /// Whether the relays in `behind` ignore the erasure of events that they have not stored.
    #[serde(skip)]
    is_ignored: bool,
    /// Whether the role may not erase from `postrider.timer`.
    #[serde(skip)]
    keeps_timers: bool,
}

impl ResultJson {
    /// Describes the rows that were counted or erased. A role without privileges on the timers can erase everything else.
    fn of(selected: SelectedRows, stored: &StoredRows, timers: Result<u64, Error>) -> Result<Self, Error> {
        let mut rows = selected.counts;
        rows.insert(QUARANTINE.to_owned(), stored.rows);
        for relay in &stored.unknown_relays {
            notice(&format!(
                "the stored events of the relay {relay} are included, because its tables are not recorded"
            ));
        }
        if !stored.undelivered_types.is_empty() {
            notice(&format!(
                "the undelivered stored events have these types: {}",
                escape(&stored.undelivered_types.join(", "))
            ));
        }
        let keeps_timers = timers.is_err();
        match timers {
            Err(Error::Stop(problem)) if problem.reason == Reason::Rights => {
                notice(&format!(
                    "{TIMER} may keep a hash of the aggregate until its timers are due: {problem}"
                ));
            }
            Ok(0) => {}
            timers => _ = rows.insert(TIMER.to_owned(), timers?),
        }
        let unread = UnreadJson::with_notices(Ok(selected.unread));
        Ok(Self { rows, unread, unread_events: selected.unread_names, keeps_timers, ..Self::default() })
    }
}

/// Runs `postrider erase`.
pub(crate) async fn erase(config: &Config, args: &Erase) -> anyhow::Result<ExitCode> {
    selection::check_aggregates(config, &args.filter.aggregate)?;
    let filter = EventFilter {
        ids: args.filter.id.clone(),
        aggregates: args.filter.aggregate.clone(),
        ..EventFilter::default()
    };
    let target = selection::target(config, args.filter.table.as_ref())?;
    let admin = connect_to_relay(config, Intent::UseTables).await?;
    preflight::require_set_up(&admin).await?;
    let scope = Scope::read(&admin, &target).await?;
    if !scope.others.is_empty() {
        notice(&format!(
            "these relays read other tables than outbox.table, and are not affected: {}",
            scope.others.join(", ")
        ));
    }
    for warning in Box::pin(scope.check_unlisted_tables(&admin, &target, &filter)).await? {
        notice(&warning);
    }
    let FormerTables { erasable, mut unreached } =
        Box::pin(FormerTables::read(&admin, config, &target, &scope, &filter, args)).await?;
    let mut rows = Box::pin(SelectedRows::new(&admin, &target, &scope, &filter, erasable)).await?;
    if args.yes {
        rows.check_privileges(&admin).await?;
    }
    let consumers = Box::pin(Consumers::open(&admin, config, &target, &filter, &args.except)).await?;
    unreached.extend(places::foreign_consumers(&admin, target.slot(), &scope).await?);
    unreached.extend(consumers.undescribed(&admin).await?);
    unreached.retain(|it| !args.except.contains(&it.place));
    let in_inboxes = Box::pin(consumers.erase(&admin, args.yes)).await?;
    let mut result = if args.yes {
        let wait = Duration::from_secs(args.wait);
        Box::pin(erase_events(&admin, &target, &scope, &filter, rows, &consumers, wait)).await?
    } else {
        rows.count(&admin).await?;
        let stored = queries::count_stored(&admin, &scope, &filter).await?;
        let timers = SelectedTimers::new(&admin, &target, &filter, &rows).await?.count(&admin).await;
        ResultJson { discarded: stored.undelivered, ..ResultJson::of(rows, &stored, timers)? }
    };
    result.stored_elsewhere = queries::stored_elsewhere(&admin, &scope, &filter).await?;
    (result.other_relays, result.consumers, result.unreached) = (scope.others, in_inboxes, unreached);
    if args.output.json {
        print_json(&result)?;
    } else {
        print_counts(&result)?;
    }
    result.stored_elsewhere.iter().for_each(warn_about_other_relay);
    for Unreached { place, reason } in &result.unreached {
        let except = ShellCommand::new("--except").argument(place);
        notice(&format!("not erased in {}: {reason}. To accept that, add {except}", escape(place)));
    }
    let unhandled: u64 = result.consumers.iter().map(|consumer| consumer.deferred + consumer.skipped).sum();
    if result.unread.events + result.discarded + unhandled > 0 {
        notice(
            "if consumers need one of these events, such as the announcement of a deletion, emit it again after the erasure",
        );
    }
    for relay in result.copies.iter().filter(|relay| !result.behind.contains(relay)) {
        notice(&format!(
            "the relay {relay} has not caught up; it does not send the erased events, and deletes its copies when it reaches them"
        ));
    }
    let behind = result.behind.join(" and the relay ");
    Ok(if !args.yes {
        unconfirmed(
            "erased events cannot be delivered, replayed or recovered; nothing was erased, add --yes to confirm",
        )
    } else if behind.is_empty() {
        exit_code(!result.keeps_timers && result.unreached.is_empty())
    } else if result.is_ignored {
        failure(&format!(
            "the relay {behind} has not caught up, so it may still publish or store some of these events; repeat the command \
             when it has (see postrider status)"
        ))
    } else {
        failure(&format!(
            "the relay {behind} has not confirmed the erasure within {} s, so an event may still be at the broker; see \
             postrider status, and repeat the command",
            args.wait
        ))
    })
}

/// Erases the events in the order in which they move, so that none can pass from a later step's place to an earlier one's.
async fn erase_events(
    admin: &Admin,
    target: &RelayTarget,
    scope: &Scope,
    filter: &EventFilter,
    mut rows: SelectedRows,
    consumers: &Consumers<'_>,
    wait: Duration,
) -> anyhow::Result<ResultJson> {
    // The outbox is first, so that no backfill or replay copies a row afterwards.
    rows.delete(admin).await?;
    let erasure = queries::erase_unstored(admin, scope, filter).await?;
    if erasure.withdrawal.is_some() {
        // The relays also drop an event that was written between those steps, and its row would look delivered.
        rows.delete(admin).await?;
    }
    let behind = wait_for_backlogs(admin, erasure.ignored_by, wait).await?;
    // A timer that is set after the next step stays pending, and must keep its record.
    let timers = SelectedTimers::new(admin, target, filter, &rows).await?;
    let (stored, withdrawal) = queries::erase_stored(admin, scope, filter).await?;
    let timers = timers.erase(admin).await;
    consumers.skip_latest(&rows.last_seqs).await?;
    let counts = ResultJson::of(rows, &stored, timers)?;
    let mut result = ResultJson { erased: true, is_ignored: !behind.is_empty(), behind, ..counts };

    let deadline = Instant::now() + wait;
    for withdrawal in erasure.withdrawal.into_iter().chain([withdrawal]) {
        if result.behind.is_empty() {
            result.behind =
                withdrawal.wait(admin, deadline.saturating_duration_since(Instant::now())).await?;
        }
    }
    [result.discarded, result.delivered] = queries::erasure_outcome(admin, withdrawal).await?;
    if let Some(unstored) = erasure.withdrawal {
        result.delivered += queries::erasure_outcome(admin, unstored).await?[1];
        result.copies = queries::relays_with_copies(admin, scope, unstored).await?;
    }
    Ok(result)
}

fn warn_about_other_relay(StoredElsewhere { relay, rows, undelivered, ids }: &StoredElsewhere) {
    let more = if *rows > ids.len() as u64 { "; then repeat this command to see the rest" } else { "" };
    notice(&format!(
        "not erased: the relay {relay} still stores {}, and may send {undelivered} of them. They belong to another outbox \
         unless that relay once read one of these tables. If it did, run this with its configuration: {}{more}",
        count(*rows, "matching event"),
        suggest::erase(ids)
    ));
}

fn print_counts(result: &ResultJson) -> anyhow::Result<()> {
    let (erased, discarded) =
        if result.erased { ("erased", "discarded") } else { ("would erase", "would discard") };
    for (table, rows) in &result.rows {
        print(&format!("{}: {erased} {}\n", escape(table), count(*rows, "row")))?;
    }
    for consumers::Outcome { name, deferred, skipped } in &result.consumers {
        let (name, deferred) = (escape(name), count(*deferred, "deferred message"));
        let skips = if result.erased { "it will skip" } else { "it would skip" };
        let others = (*skipped > 0).then(|| format!("; {skips} {}", count(*skipped, "other message")));
        print(&format!("consumer {name}: {erased} {deferred}{}\n", others.unwrap_or_default()))?;
    }
    if result.discarded > 0 {
        print(&format!("{discarded} {}\n", count(result.discarded, "undelivered event")))?;
    }
    if result.unread.events > 0 {
        let dropped = if result.erased { "dropped" } else { "would drop" };
        print(&format!(
            "{dropped} {} that a relay may not have sent:\n",
            count(result.unread.events, "event")
        ))?;
        for EventName { id, event_type } in &result.unread_events {
            print(&format!(
                "  {} {}\n",
                escape_or_dash(id.as_deref()),
                escape_or_dash(event_type.as_deref())
            ))?;
        }
        if let unnamed @ 1.. = result.unread.events - result.unread_events.len() as u64 {
            print(&format!("  and {}\n", count(unnamed, "earlier event")))?;
        }
    }
    if result.delivered > 0 {
        print(&format!(
            "delivered before the erasure could stop it: {}\n",
            count(result.delivered, "event")
        ))?;
    }
    Ok(())
}
