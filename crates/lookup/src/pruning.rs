//! Keeps the rows of the events that a described consumer lacks, and prunes the consumers' inboxes.
//!
//! Before anything is deleted, each inbox is compared with the old rows. Pruning then stops short of the earliest event that
//! a consumer lacks. A limit in time also works for daily partitions, and it keeps the inboxes as old as the outbox.
//!
//! If several relays read a table, none can reach the inboxes of another's consumers. Each therefore records how far its own
//! comparison has got, and the others delete no later row.

pub mod lacking;

use std::time::Duration;

use anyhow::Context as _;
use postrider_config::{Config, Consumer, build};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::consumers::{self, Foreign};
use postrider_postgres::preflight::recorded_relays::RecordedRelays;
use postrider_postgres::{Admin, Error, Prunable, Pruned, RelayTarget, Retention, prune};
use postrider_relay::ShellCommand;
use postrider_terminal::table::count;

use self::lacking::{Period, compare_for_pruning};
use crate::comparison::holding::Lacking;
use crate::consumers::{connect_inbox, described, description};

/// An inbox is kept this much longer than the outbox, so that it still has every event that the next run compares.
const INBOX_MARGIN: Duration = Duration::from_hours(48);

/// How far another relay's comparison may be behind before that is reported. A nightly job is up to a day behind.
const CHECK_DELAY_MAX: Duration = Duration::from_hours(48);

/// Reads the times before which rows are old and before which they are compared. $1 is the retention period in seconds.
/// A daily partition is dropped whatever the due times of its rows, so there the timers that have fired since are compared too.
const PERIOD: &str = "
select (extract(epoch from cutoff) * 1000000)::bigint as cutoff_us,
  (case when to_regproc('postrider.drop_outbox_partition') is null then cutoff else now() end)::text as until
from (select now() - $1::bigint * interval '1 second') period (cutoff)";

const WINDOW: &str =
    "select ceil(extract(epoch from postrider.inbox_duplicate_window($1)))::bigint as seconds";

/// What the consumers allow to be deleted.
pub struct Clearance {
    /// The rows that may be deleted.
    pub retention: Retention,
    /// For each consumer that holds pruning back, the cause and the next step.
    pub held_by: Vec<String>,
}

/// Compares each described consumer that has an inbox. With `records`, the database is told which of them hold pruning back.
///
/// Call it after [`prune::Limits::read`], so that no row is deleted that was committed after the comparison began.
pub async fn clear(
    admin: &Admin,
    config: &Config,
    target: &RelayTarget,
    older_than: Duration,
    records: bool,
) -> Result<Clearance, Error> {
    let mut clearance = Clearance { retention: build::retention(config, older_than), held_by: Vec::new() };
    let mut sections = described(admin, config).await?;
    sections.retain(|section| section.consumer.has_inbox());
    let slot = &config.postgres.slot;
    let other_relays = RecordedRelays::read(admin, target).await?.other_readers(slot);
    for consumer in consumers::foreign(admin, &other_relays).await? {
        clearance.wait_for(&consumer, older_than);
    }
    if sections.is_empty() {
        return Ok(clearance);
    }
    let rows =
        admin.query("read the time", Operation::Relay, PERIOD, &[&older_than.as_secs().to_string()]).await?;
    let period = Period { until: rows[0].get("until"), cutoff_us: rows[0].get("cutoff_us") };
    for section in &sections {
        let name = &section.consumer.name;
        let verify = ShellCommand::new("postrider verify").option("--consumer", name);
        let (complete_until_us, hold, detail) =
            match Box::pin(compare_for_pruning(admin, config, section, &period)).await {
                Ok(Lacking { earliest_us: None, .. }) => (period.cutoff_us, None, String::new()),
                Ok(Lacking { events, earliest_us: Some(earliest_us), .. }) => (
                    earliest_us,
                    Some(format!("lacks {}", count(events, "old event"))),
                    format!("run {verify}"),
                ),
                Err(error) => {
                    let cause = match error.downcast_ref() {
                        Some(Error::Stop(problem)) => problem.to_string(),
                        _ => format!("failed to {error:#}"),
                    };
                    (0, Some("could not be checked".to_owned()), cause)
                }
            };
        clearance.keep_from(complete_until_us);
        clearance.held_by.extend(hold.as_ref().map(|hold| format!("the consumer {name:?} {hold}: {detail}")));
        if records {
            consumers::record_hold(admin, slot, &description(section.consumer), hold.as_deref()).await?;
            if !other_relays.is_empty() {
                consumers::record_complete(admin, slot, name, complete_until_us).await?;
            }
        }
    }
    Ok(clearance)
}

impl Clearance {
    fn keep_from(&mut self, time_us: i64) {
        self.retention.kept_from_us = self.retention.kept_from_us.into_iter().chain([time_us]).min();
    }

    /// Keeps the rows that another relay has not yet found in its consumer's inbox. The longer retention period also covers
    /// the rows that have an earlier event time, but were written or fell due later.
    fn wait_for(
        &mut self,
        Foreign { slot, name, complete_until, holds_back }: &Foreign,
        requested: Duration,
    ) {
        let (until_us, age) = complete_until.unwrap_or_default();
        self.keep_from(until_us);
        self.retention.older_than = self.retention.older_than.max(age);
        let hold = match (holds_back, complete_until) {
            (Some(hold), _) => hold.clone(),
            (None, None) => "has not been checked yet".to_owned(),
            (None, Some(_)) if age > requested + CHECK_DELAY_MAX => {
                format!(
                    "has been checked only for rows that are {} old",
                    count(age.as_secs() / 86_400, "day")
                )
            }
            (None, Some(_)) => return,
        };
        self.held_by.push(format!(
            "the consumer {name:?} of the relay {slot} {hold}: prune at least daily with that relay's configuration too, and \
             with the same age"
        ));
    }

    /// The consumers whose inboxes may be pruned once the outbox has been pruned with the results `tables`.
    ///
    /// While an old row stays, the inboxes must keep their records of it. It would otherwise count as lacking.
    pub fn prunable_inboxes<'a>(
        &self,
        config: &'a Config,
        tables: &[Pruned],
    ) -> impl Iterator<Item = &'a Consumer> + use<'a> {
        let is_complete = self.held_by.is_empty() && tables.iter().all(|table| table.waiting == 0);
        config.consumers.iter().filter(move |consumer| is_complete && consumer.has_inbox())
    }

    /// Deletes the completed rows that are older than both the consumer's duplicate window and the outbox's rows, or only
    /// counts them if `dry_run` is set.
    pub async fn prune_inbox(
        &self,
        outbox: &Admin,
        consumer: &Consumer,
        dry_run: bool,
    ) -> anyhow::Result<u64> {
        let prune = async {
            let Some(inbox) = connect_inbox(consumer, outbox).await? else { return Ok(0) };
            let rows = inbox
                .query("read the duplicate window", Operation::CallInbox, WINDOW, &[&consumer.name])
                .await?;
            let window = Duration::from_secs(rows[0].get::<_, i64>("seconds").unsigned_abs());
            let rows = Prunable {
                older_than: window.max(self.retention.older_than + INBOX_MARGIN),
                consumer: Some(consumer.name.clone()),
                failed: false,
            };
            if dry_run {
                prune::inbox_prunable(&inbox, &rows).await
            } else {
                prune::prune_inbox(&inbox, &rows, &mut |_| {}).await
            }
        };
        Box::pin(prune).await.with_context(|| format!("prune the inbox of the consumer {:?}", consumer.name))
    }
}
