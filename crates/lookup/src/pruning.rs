//! Keeps the rows of the events that a described consumer lacks, and prunes the consumers' inboxes.
//!
//! Before anything is deleted, each inbox is compared with the rows that the run could delete. Pruning then stops short of the
//! earliest event that a consumer lacks. A limit in time also works for daily partitions.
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
use postrider_postgres::prune::survey::{QUARANTINED_MAX, Survey};
use postrider_postgres::{Admin, Error, Prunable, RelayTarget, Retention, prune};
use postrider_relay::ShellCommand;
use postrider_terminal::table::count;

use crate::comparison::holding::Lacking;
use crate::consumers::{Described, connect_inbox, described, description};
use crate::evidence::scan::PAGE_ROWS;
use crate::served;

/// An inbox is kept this much longer than the oldest outbox row. That covers a local event time and a wrong clock.
const INBOX_MARGIN: Duration = Duration::from_hours(48);

/// How far another relay's comparison may be behind before that is reported. A nightly job is up to a day behind.
const CHECK_DELAY_MAX: Duration = Duration::from_hours(48);

/// Reads the time before which rows are old. $1 is the retention period in seconds.
const CUTOFF: &str =
    "select (extract(epoch from now() - $1::bigint * interval '1 second') * 1000000)::bigint";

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
/// Prune with the same `limits`, so that only the compared rows are deleted.
pub async fn clear(
    admin: &Admin,
    config: &Config,
    target: &RelayTarget,
    limits: &prune::Limits,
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
        admin.query("read the time", Operation::Relay, CUTOFF, &[&older_than.as_secs().to_string()]).await?;
    let cutoff_us: i64 = rows[0].get(0);
    // A relay that is ahead of the others waits for them, because it would only compare the same rows again.
    let own = consumers::foreign(admin, std::slice::from_ref(slot)).await?;
    let waits_at_us = clearance.retention.kept_from_us.filter(|others_us| {
        let is_ahead = |consumer: &Foreign| consumer.complete_until.is_some_and(|(us, _)| us > *others_us);
        *others_us < cutoff_us && own.len() == sections.len() && own.iter().all(is_ahead)
    });
    clearance.keep_from(cutoff_us);
    let compared_us = waits_at_us.unwrap_or(cutoff_us);
    let compared = Retention { kept_from_us: Some(compared_us), ..build::retention(config, older_than) };
    let survey = Survey::read(admin, target, &compared, limits).await?;
    let mut unchecked = survey.unchecked.clone();
    if unchecked.from_us.is_some() {
        clearance.held_by.push(format!(
            "more than {QUARANTINED_MAX} old events are in quarantine: run postrider quarantine list"
        ));
    }
    let (holds, handled_us) = Box::pin(find_holds(admin, config, &sections, &survey)).await;
    for (section, hold) in sections.iter().zip(&holds) {
        if let Some(Hold { from_us, what, detail }) = hold {
            unchecked.keep_from(*from_us);
            clearance.held_by.push(format!("the consumer {:?} {what}: {detail}", section.consumer.name));
        }
    }
    if records {
        let complete_us = [unchecked.from_us, survey.undelivered_us]
            .into_iter()
            .flatten()
            .fold(compared_us, i64::min)
            .max(0);
        let is_news = !other_relays.is_empty() && (waits_at_us.is_none() || unchecked.from_us.is_some());
        for (Described { consumer, .. }, hold) in sections.iter().zip(&holds) {
            let what = hold.as_ref().map(|hold| &*hold.what);
            consumers::record_hold(admin, slot, &description(consumer), what).await?;
            if is_news {
                consumers::record_complete(admin, slot, &consumer.name, complete_us).await?;
            }
        }
        // Otherwise some of the compared rows stay.
        if clearance.held_by.is_empty() {
            for (Described { consumer, .. }, until_us) in sections.iter().zip(handled_us) {
                if let Some(until_us) = until_us {
                    consumers::record_handled(admin, slot, &consumer.name, until_us).await?;
                }
            }
        }
    }
    clearance.retention.unchecked = unchecked;
    Ok(clearance)
}

/// Why a consumer holds pruning back.
struct Hold {
    /// The rows from this time on stay. It is in microseconds since the Unix epoch.
    from_us: i64,
    /// Completes a sentence about the consumer.
    what: String,
    /// The cause or the next step.
    detail: String,
}

impl Hold {
    fn of(section: &Described<'_>, comparison: anyhow::Result<Lacking>) -> Option<Self> {
        match comparison {
            Ok(Lacking { events, earliest_us, .. }) => {
                let verify =
                    ShellCommand::new("postrider verify").option("--consumer", &section.consumer.name);
                let what = format!("lacks {} or more", count(events, "old event"));
                Some(Self { from_us: earliest_us?, what, detail: format!("run {verify}") })
            }
            Err(error) => {
                let detail = match error.downcast_ref() {
                    Some(Error::Stop(problem)) => problem.to_string(),
                    _ => format!("failed to {error:#}"),
                };
                Some(Self { from_us: i64::MIN, what: "could not be checked".to_owned(), detail })
            }
        }
    }
}

/// Returns the hold and the [`Lacking::handled_us`] of each section. Of more than a page of rows, none is compared that is already known to stay.
async fn find_holds(
    admin: &Admin,
    config: &Config,
    sections: &[Described<'_>],
    survey: &Survey,
) -> (Vec<Option<Hold>>, Vec<Option<i64>>) {
    let (is_large, mut holds) = (survey.rows > PAGE_ROWS, Vec::new());
    if let Some(earliest_us) = survey.earliest_us.filter(|_| is_large) {
        // Nothing can be deleted if any consumer lacks the earliest row.
        for section in sections {
            holds.push(Hold::of(
                section,
                lacking::sample(admin, config, section, survey, earliest_us + 1).await,
            ));
        }
        if holds.iter().any(Option::is_some) {
            return (holds, vec![None; sections.len()]);
        }
        holds.clear();
    }
    let mut handled_us = Vec::new();
    for section in sections {
        let kept_us = holds.iter().flatten().map(|hold| hold.from_us).min();
        let before_us = kept_us.filter(|_| is_large).unwrap_or(i64::MAX);
        let found = lacking::earliest(admin, config, section, survey, before_us).await;
        handled_us.push(found.as_ref().ok().and_then(|found| found.handled_us));
        holds.push(Hold::of(section, found));
    }
    (holds, handled_us)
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
             with the same age, and resolve any old events in quarantine"
        ));
    }

    /// Returns the age from which the inboxes may be pruned, or `None` if they may not. Call it after pruning the outbox.
    ///
    /// While a row stays, the inboxes must keep their records of it. It would otherwise count as lacking for ever.
    pub async fn inbox_age(
        &self,
        admin: &Admin,
        config: &Config,
        target: &RelayTarget,
        limits: &prune::Limits,
        dry_run: bool,
    ) -> Result<Option<Duration>, Error> {
        if !self.held_by.is_empty() || !config.consumers.iter().any(Consumer::has_inbox) {
            return Ok(None);
        }
        let oldest =
            Box::pin(prune::age_of_oldest_row(admin, target, &self.retention, limits, dry_run)).await?;
        Ok(Some(oldest.max(self.retention.older_than) + INBOX_MARGIN))
    }
}

/// Deletes the completed rows that are older than both the consumer's duplicate window and `age`, or only counts them if
/// `dry_run` is set. `age` is the result of [`Clearance::inbox_age`].
pub async fn prune_inbox(
    config: &Config,
    outbox: &Admin,
    consumer: &Consumer,
    age: Duration,
    dry_run: bool,
) -> anyhow::Result<u64> {
    let prune = async {
        let Some(inbox) = connect_inbox(config, consumer, outbox).await? else { return Ok(0) };
        if !dry_run {
            Box::pin(served::check_original(config, consumer, outbox)).await?;
        }
        let rows =
            inbox.query("read the duplicate window", Operation::CallInbox, WINDOW, &[&consumer.name]).await?;
        let window = Duration::from_secs(rows[0].get::<_, i64>("seconds").unsigned_abs());
        let rows =
            Prunable { older_than: window.max(age), consumer: Some(consumer.name.clone()), failed: false };
        if dry_run {
            prune::inbox_prunable(&inbox, &rows).await
        } else {
            prune::prune_inbox(&inbox, &rows, &mut |_| {}).await
        }
    };
    Box::pin(prune).await.with_context(|| format!("prune the inbox of the consumer {:?}", consumer.name))
}
