//! Compares a described consumer with the rows that are about to be pruned. It prints nothing, because a relay runs it too.

use std::pin::Pin;
use std::time::Duration;

use postrider_postgres::{Admin, Marking};
use postrider_service::config::{Config, build};
use postrider_service::consumers::pruning::{Lacking, Period};
use postrider_service::consumers::{Described, connect_inbox};

use super::comparison::Comparison;
use super::doubts::refusal;
use super::holding::Holding;
use super::inbox::Inbox;
use super::subject::Subject;
use super::{check_relay, check_scan, check_settings};
use crate::cli::Verify;
use crate::queries::events::EventFilter;
use crate::queries::{Scan, Selection};

/// Implements [`postrider_service::consumers::pruning::Compare`].
pub fn compare_for_pruning<'a>(
    admin: &'a Admin,
    config: &'a Config,
    section: &'a Described<'a>,
    period: &'a Period,
) -> Pin<Box<dyn Future<Output = anyhow::Result<Lacking>> + 'a>> {
    Box::pin(compare(admin, config, section, period))
}

async fn compare(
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
    let args = Verify::default();
    let mut comparison =
        Comparison::begin(admin, config, &args, &subject, &scan, &inbox, Duration::ZERO).await?;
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
