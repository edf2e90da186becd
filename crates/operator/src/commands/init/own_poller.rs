//! Makes sure that `init --existing publish` sends exactly the rows that an application's own poller has not finished, whatever
//! was tried beside that poller before.

use anyhow::bail;
use postrider_config::Config;
use postrider_postgres::setup::own_poller;
use postrider_postgres::{
    Admin, Backfill, BackfillProgress, Error, FatalProblem, Inspection, Reason, RelayTarget, marking,
    preflight, source,
};
use postrider_terminal::{notice, print};

use super::arguments::{Existing, Init};
use crate::tables::row_selection;

/// Checks which rows the settings select. Returns true if the relay was only rehearsed, so that `init` must remove it and set it
/// up again with a backfill.
pub(super) async fn must_start_over(
    config: &Config,
    init: &Init,
    admin: &Admin,
    target: &RelayTarget,
    rows: &Backfill,
) -> anyhow::Result<bool> {
    row_selection::check_types(admin, target).await?;
    if config.outbox.marking().is_none() && config.outbox.only.is_empty() {
        return Ok(false);
    }
    // Later steps explain a failed inspection better.
    let Ok(inspection) = preflight::inspect(admin, target).await else { return Ok(false) };
    let (publishes, marking) = (init.existing == Some(Existing::Publish), config.outbox.marking());
    if publishes && inspection.record.is_some() {
        inspection.check_schema_version().map_err(Error::from)?;
    }
    // A logical message has no row, so the slot has its only copy.
    let starts_over = publishes
        && marking.is_some()
        && config.outbox.message_prefix.is_empty()
        && own_poller::is_unused(admin, target, &inspection).await?;
    if inspection.record.is_some() && !starts_over {
        for doubt in row_selection::doubts_about_marks(admin, target, &config.outbox).await {
            notice(&doubt.to_string());
        }
        if publishes
            && inspection.backfill().is_some()
            && own_poller::has_finished_rows(admin, target, &inspection).await?
        {
            if own_poller::would_repeat(admin, target, &inspection).await? {
                return Err(would_repeat(admin, target, &inspection).await?.into());
            }
            // A mark that has moved its row to another partition is counted as a pending event.
            if target.has_filter_on_mark() {
                return Ok(false);
            }
            notice(
                "the rows of some pending events are gone, and the relay will still send those events; if your own poller has \
                 sent them, remove the relay first, as described under Replacing your own poller in the manual",
            );
        }
        return Ok(false);
    }
    if starts_over && let Some(problem) = marking::check_pending_indexes(admin, target).await?.pop() {
        return Err(Error::from(problem).into());
    }
    for doubt in row_selection::doubts(admin, target, &config.outbox, publishes).await {
        if doubt.is_serious {
            bail!("select the rows to send: {doubt}");
        }
        notice(&doubt.to_string());
    }
    for warning in marking::check_mark_times(admin, target).await.unwrap_or_default() {
        notice(&warning.to_string());
    }
    if init.dry_run {
        return Ok(starts_over);
    }
    if let Some(marking) = marking.filter(|_| init.existing.is_none() && !init.roles) {
        let BackfillProgress { rows, sent } = source::count_backfill(admin, target, rows).await?;
        bail!(
            "decide about the rows that {} shows as unsent (currently {}): use --existing publish to send them, or \
             --existing skip to give them up; to rehearse beside your poller, use --roles",
            marking.key(),
            rows - sent
        );
    }
    Ok(starts_over)
}

/// Removes a relay for which [`must_start_over`] is true.
pub(super) async fn remove_unused(admin: &Admin, target: &RelayTarget) -> anyhow::Result<()> {
    let inspection = preflight::inspect(admin, target).await?;
    let events = own_poller::describe_events(admin, target, &inspection).await?;
    own_poller::remove_unused(admin, target, &inspection).await?;
    print(&format!(
        "relay {}: it has never run, so it starts over with the unsent rows, and discards its copies of {events}\n",
        target.slot()
    ))
}

async fn would_repeat(admin: &Admin, target: &RelayTarget, inspection: &Inspection) -> Result<Error, Error> {
    let what =
        format!("the relay {} would repeat events whose rows are already marked or deleted", target.slot());
    let events = own_poller::describe_events(admin, target, inspection).await?;
    let resume = if inspection.check_backfill_done(target).is_ok() { "run" } else { "recover" };
    let why = format!(
        "if your own poller has sent them, stop it and start over with the following steps, which discard \
         {events} and send the unmarked rows; otherwise continue with postrider {resume}"
    );
    refusal(admin, target, inspection, what, why).await
}

/// The error for `--existing publish` on a relay that was set up without it.
pub(super) async fn too_late(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<Error, Error> {
    let what = format!("{} was created without --existing publish", inspection.source_name(target));
    let events = own_poller::describe_events(admin, target, inspection).await?;
    let why = format!(
        "postrider replay publishes older rows; if instead you are taking over from your own poller, stop it and the \
        relay, and start over with the following steps, which discard {events} and send every \
        row that is not marked as published"
    );
    refusal(admin, target, inspection, what, why).await
}

async fn refusal(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    what: String,
    why: String,
) -> Result<Error, Error> {
    let cure = own_poller::steps_to_start_over(admin, target, inspection).await?;
    Ok(FatalProblem { reason: Reason::ExistingRows, what, why, cure }.into())
}
