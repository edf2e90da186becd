//! Compares a described consumer with the rows that are about to be pruned. It prints nothing, because a relay runs it too.

use postrider_config::{Config, build};
use postrider_postgres::{Admin, Marking};

use crate::comparison::doubts::refusal;
use crate::comparison::holding::{Holding, Lacking};
use crate::comparison::inbox::Inbox;
use crate::comparison::preconditions::{check_relay, check_scan, check_settings};
use crate::comparison::subject::Subject;
use crate::comparison::{Comparison, Options};
use crate::consumers::{Described, connect_inbox};
use crate::events::EventFilter;
use crate::evidence::scan::Scan;
use crate::evidence::scan::selection::Selection;

/// Finds the old events of which the inbox has no proof.
pub async fn compare_for_pruning(
    admin: &Admin,
    config: &Config,
    section: &Described<'_>,
    period: &Period,
) -> anyhow::Result<Lacking> {
    if config.outbox.marking() == Some(Marking::Delete) {
        // The rows of the events that were sent are already gone.
        return Ok(Lacking::default());
    }
    check_settings(config)?;
    let (target, subject) = (build::target(config)?, Subject::of_section(section.clone()));
    check_relay(admin, &target).await?;
    let Some(inbox_admin) = connect_inbox(section.consumer, admin).await? else {
        return Ok(Lacking::default());
    };
    let inbox = Inbox::open(&inbox_admin, &subject).await?;
    let filter = EventFilter { until: Some(period.until.clone()), ..EventFilter::default() };
    let selection = Selection { filter: &filter, default_until: None, sent_since: subject.since.as_deref() };
    let scan = Box::pin(Scan::begin(admin, &target, selection)).await?;
    check_scan(&scan)?;
    let mut comparison =
        Comparison::begin(admin, config, Options::default(), &subject, &scan, &inbox).await?;
    *comparison.holding() = Holding {
        cutoff_us: period.cutoff_us,
        has_history: section.consumer.history,
        found: Lacking::default(),
    };
    for page in scan.pages() {
        Box::pin(comparison.add(page)).await?;
    }
    let outcome = comparison.finish();
    if !outcome.doubts.is_empty() {
        return Err(refusal(&outcome.doubts.join(". Also, ")).into());
    }
    Ok(outcome.holding.found)
}

/// The rows to compare.
pub struct Period {
    /// Rows whose event time and due time are before this time are read.
    pub until: String,
    /// Of those, the rows whose event time is before this time may be deleted. It is in microseconds since the Unix epoch.
    pub cutoff_us: i64,
}
