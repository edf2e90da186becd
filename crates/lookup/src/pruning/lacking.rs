//! Compares a described consumer with the rows that are about to be pruned. It prints nothing, because a relay runs it too.

use postrider_config::{Config, build};
use postrider_postgres::consumers::State;
use postrider_postgres::prune::survey::{Deletable, Survey};
use postrider_postgres::{Admin, Marking};

use crate::comparison::doubts::refusal;
use crate::comparison::holding::Lacking;
use crate::comparison::inbox::Inbox;
use crate::comparison::preconditions::{check_relay, check_scan, check_settings};
use crate::comparison::subject::Subject;
use crate::comparison::{Comparison, Options};
use crate::consumers::{Described, connect_inbox};
use crate::events::EventFilter;
use crate::evidence::scan::Scan;
use crate::evidence::scan::selection::Selection;

/// Compares one page of the rows that could be deleted and are before `before_us`.
pub(super) async fn sample(
    admin: &Admin,
    config: &Config,
    section: &Described<'_>,
    survey: &Survey,
    before_us: i64,
) -> anyhow::Result<Lacking> {
    Ok(compare(admin, config, section, &survey.before(before_us), |_| true).await?.0)
}

/// Finds the earliest of the rows that could be deleted, are before `before_us`, and of which the inbox has no proof.
///
/// The pages are in the order of the table's key. After a page with such a row, only the earlier rows are still compared.
pub(super) async fn earliest(
    admin: &Admin,
    config: &Config,
    section: &Described<'_>,
    survey: &Survey,
    before_us: i64,
) -> anyhow::Result<Lacking> {
    let mut lacking = Lacking::default();
    loop {
        let rows = survey.before(lacking.earliest_us.unwrap_or(before_us));
        let (found, is_finished) = compare(admin, config, section, &rows, |found| found.events > 0).await?;
        if found.events > 0 || lacking.events == 0 {
            lacking = found;
        }
        if is_finished || lacking.earliest_us == Some(i64::MIN) {
            return Ok(lacking);
        }
    }
}

/// Compares page after page until `is_enough` holds. Also returns whether no page was left.
async fn compare(
    admin: &Admin,
    config: &Config,
    section: &Described<'_>,
    deletable: &[Deletable],
    is_enough: fn(&Lacking) -> bool,
) -> anyhow::Result<(Lacking, bool)> {
    if config.outbox.marking() == Some(Marking::Delete) {
        // The rows of the events that were sent are already gone.
        return Ok((Lacking::default(), true));
    }
    if section.patterns.iter().any(|owed| owed.state == State::Refilling) {
        // The inbox may still have records that a rebuild is about to delete.
        return Err(refusal("its events are being sent again; let postrider consumers start finish").into());
    }
    check_settings(config)?;
    let (target, subject) = (build::target(config)?, Subject::of_section(section.clone()));
    check_relay(admin, &target).await?;
    let Some(inbox_admin) = connect_inbox(config, section.consumer, admin).await? else {
        return Ok((Lacking::default(), true));
    };
    let inbox = Inbox::open(&inbox_admin, &subject).await?;
    let filter = EventFilter { until: Some("now".to_owned()), ..EventFilter::default() };
    let selection =
        Selection { filter: &filter, default_until: None, sent_since: subject.since.as_deref(), deletable };
    let scan = Box::pin(Scan::begin(admin, &target, selection)).await?;
    check_scan(&scan)?;
    let mut comparison =
        Comparison::begin(admin, config, Options::default(), &subject, &scan, &inbox).await?;
    comparison.holding().has_history = section.consumer.history;
    let mut pages = scan.pages().iter();
    for page in pages.by_ref() {
        Box::pin(comparison.add(page)).await?;
        if is_enough(&comparison.holding().found) {
            break;
        }
    }
    let outcome = comparison.finish();
    if !outcome.doubts.is_empty() {
        return Err(refusal(&outcome.doubts.join(". Also, ")).into());
    }
    Ok((outcome.holding.found, pages.next().is_none()))
}
