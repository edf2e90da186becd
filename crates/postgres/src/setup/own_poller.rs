//! Lets a relay that was set up beside an application's own poller take over from that poller later.
//!
//! Such a relay has collected every event since its set-up, although the poller has sent them. The marks in the table are then
//! the only record of what is still unsent, so the relay must be removed and set up again with a backfill.

mod pending_rows;

use postrider_relay::ShellCommand;

use self::pending_rows::{CHANGES_MAX, WHAT, decoded_changes, has_marked_row};
use super::locks::pausing_writers;
use super::polling::init_command;
use super::slot::{UnsentEvents, slot_drop, slot_forget};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::marking::row::mark::Mark;
use crate::outbox_table::Outbox;
use crate::preflight::coverage::full_xid;
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;
use crate::source::backfill::Backfill;
use crate::sql::quote::{comma_list, double_quoted, literal};
use crate::sql::target::{Marking, RelayTarget};
use crate::{preflight, source};

/// The events that a stopped relay has not acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Pending {
    /// Their number.
    pub events: u64,
    /// False if the count has stopped early.
    pub(crate) is_exact: bool,
}

/// Whether the relay is recorded, but has never read an event, has had no backfill, and has stored nothing.
pub async fn is_unused(admin: &Admin, target: &RelayTarget, inspection: &Inspection) -> Result<bool, Error> {
    if inspection.record.is_none() || inspection.backfill().is_some() || is_active(inspection) {
        return Ok(false);
    }
    let source = if inspection.poller().is_some() { Source::Polling } else { Source::Wal };
    Ok(!has_run(admin, target.slot(), source).await?
        && UnsentEvents::count(admin, target.slot()).await? == UnsentEvents::default()
        && !had_backfill(admin, target).await?)
}

/// Whether the relay has ever read from a source.
///
/// Replacing the slot or the source resets `watermark` and `server_start`. Both operations therefore ensure that
/// `drained_at` is not null if the relay has run.
pub(super) async fn has_run(admin: &Admin, slot: &str, source: Source) -> Result<bool, Error> {
    let is_new = if source == Source::Polling {
        "select from postrider.relay join postrider.poller using (slot)
         where slot = $1 and server_start is null and drained_at is null"
    } else {
        "select from postrider.relay where slot = $1 and watermark = slot_lsn and drained_at is null"
    };
    Ok(!admin.exists(WHAT, Operation::Relay, is_new, &[slot]).await?)
}

/// Whether the relay was set up with a backfill. A switch of the source keeps only the empty range that records this.
pub async fn had_backfill(admin: &Admin, target: &RelayTarget) -> Result<bool, Error> {
    let statement = r#"select from postrider.relay r
        where slot = $1 and to_jsonb(r) -> 'skipped' @> '[{"from": 0, "to": 0, "empty": true}]'"#;
    admin.exists(WHAT, Operation::Relay, statement, &[target.slot()]).await
}

/// Whether a relay holds the slot or the lease.
pub fn is_active(inspection: &Inspection) -> bool {
    inspection.poller().map_or(inspection.slot_holder().is_some(), |poller| poller.leased)
}

/// Removes a relay that is not running, with its pending events.
pub async fn remove_unused(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    let slot = target.slot();
    if inspection.poller().is_some() {
        let stop = "select postrider.stop_polling($1, discard_pending => true)";
        let remove =
            || async { admin.execute("remove the triggers", Operation::Create, stop, slot).await.map(drop) };
        return pausing_writers(admin, remove).await;
    }
    if inspection.slot.as_ref().is_some_and(|slot| slot.is_ours(&inspection.database)) {
        slot_drop(admin, slot).await?;
    }
    slot_forget(admin, slot).await.map(drop)
}

/// Whether a relay that is not running would send an event whose row is marked. A relay marks only what it has acknowledged, so
/// another program has sent that row. A missing row proves nothing, because the application may have deleted it.
pub async fn would_repeat(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<bool, Error> {
    Ok(within_limits(admin, has_marked_row(admin, target, inspection)).await? == Some(true))
}

/// Counts the pending events. Returns `None` if the relay is running, or if they cannot be counted within a few seconds.
pub async fn pending_events(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<Option<Pending>, Error> {
    if is_active(inspection) || inspection.check(target).is_err() {
        return Ok(None);
    }
    let count = async {
        count_pending(admin, target, inspection, &source::outboxes(admin, target, &target.mapping).await?)
            .await
    };
    within_limits(admin, count).await
}

/// Returns `None` if the role may not run `query`, the slot is in use, or a statement takes more than a few seconds.
async fn within_limits<T>(
    admin: &Admin,
    query: impl Future<Output = Result<T, Error>>,
) -> Result<Option<T>, Error> {
    match admin.rehearse(WHAT, Box::pin(query)).await {
        Err(Error::Standby { .. }) => Ok(None),
        Err(Error::Stop(problem)) if problem.reason == Reason::Rights => Ok(None),
        Err(error) if error.is_cancelled() || error.is_conflict() => Ok(None),
        result => result.map(Some),
    }
}

/// Whether a relay that is not running has pending events whose rows are marked or deleted.
///
/// This is proven if more events are pending than rows are unmarked. The result is false if they cannot be counted.
pub async fn has_finished_rows(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<bool, Error> {
    let (Some(marking), Some(record)) = (&target.marking, &inspection.record) else { return Ok(false) };
    if is_active(inspection) || inspection.check(target).is_err() {
        return Ok(false);
    }
    let copies = inspection.backfill().map_or(0, |backfill| backfill.rows.saturating_sub(backfill.sent));
    let has_captured_copies =
        inspection.poller().is_some_and(|poller| Some(poller.confirmed) < record.existing_lsn);
    // Only a copy can be pending although its row is older than the checkpoint.
    let checkpoint = record.confirmed_xid.as_deref().and_then(|xid| xid.parse::<u64>().ok());
    let checkpoint = checkpoint.filter(|_| copies == 0 && !has_captured_copies && inspection.has_same_xids());
    let compare = async {
        let outboxes = source::outboxes(admin, target, &target.mapping).await?;
        let mut surplus = count_pending(admin, target, inspection, &outboxes).await?.events;
        for outbox in &outboxes {
            let is_unfinished = match marking {
                // The relay also sends a row that was inserted with a status that is not listed.
                Marking::Status { column, published, .. } => {
                    format!("o.{} is distinct from {}", double_quoted(column), literal(published))
                }
                _ => Mark::find(outbox, marking)?.is_unmarked,
            };
            let unmarked = format!(
                "select count(*) from (select from {} o where {is_unfinished} and {} >= {} limit {surplus}) unmarked",
                outbox.from(),
                full_xid("o.xmin"),
                checkpoint.unwrap_or(0)
            );
            surplus -= admin.query(WHAT, Operation::Relay, &unmarked, &[]).await?[0]
                .get::<_, i64>(0)
                .cast_unsigned();
        }
        Ok(surplus > 0)
    };
    Ok(within_limits(admin, compare).await? == Some(true))
}

/// Counts the events of `outboxes` that the relay has not acknowledged.
async fn count_pending(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    outboxes: &[Outbox],
) -> Result<Pending, Error> {
    let slot = literal(target.slot());
    let tables = format!("array[{}]::bigint[]::oid[]", comma_list(outboxes.iter().map(|outbox| outbox.oid)));
    let (operation, statement) = if let Some(poller) = inspection.poller() {
        let captured = format!(
            "select count(*) as events, count(*) as changes from (
               select from postrider.captured where slot = {slot} and seq >= {} and outbox in (
                 select number from postrider.capture_triggers({slot}) where relation = any ({tables}))
               limit {CHANGES_MAX}) pending",
            poller.confirmed.0
        );
        (Operation::Poll, captured)
    } else {
        // An insert message begins with the letter I and the table's OID.
        let decoded = format!(
            "select count(*) as changes, count(*) filter (where is_pending
               and substr(data, 1, 5) in (select 'I'::bytea || oidsend(t) from unnest({tables}) t)) as events
             from ({}) c",
            decoded_changes(target)
        );
        (Operation::Replicate, decoded)
    };
    let row = admin.query(WHAT, operation, &statement, &[]).await?.remove(0);
    let copies = inspection.backfill().map_or(0, |backfill| backfill.rows.saturating_sub(backfill.sent));
    Ok(Pending {
        events: copies + row.get::<_, i64>("events").cast_unsigned(),
        is_exact: row.get::<_, i64>("changes") < CHANGES_MAX.into(),
    })
}

/// Says how many events are discarded if the relay is removed, as in `3 pending and 0 stored events`.
pub async fn describe_events(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<String, Error> {
    let pending = match pending_events(admin, target, inspection).await {
        Ok(Some(Pending { events, is_exact: true })) => events.to_string(),
        Ok(Some(Pending { events, .. })) => format!("at least {events}"),
        Ok(None) | Err(_) => "an unknown number of".to_owned(),
    };
    let UnsentEvents { quarantined, waiting, scheduled } = UnsentEvents::count(admin, target.slot()).await?;
    Ok(format!("{pending} pending and {} stored events", quarantined + waiting + scheduled))
}

/// The commands that remove the relay and set it up again with a backfill.
pub async fn steps_to_start_over(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<Vec<String>, Error> {
    let slot = target.slot();
    let confirmed = |program| ShellCommand::new(program).argument(slot).flags("--yes").to_string();
    let forget = confirmed("postrider slot forget");
    if inspection.poller().is_none() {
        let drop = inspection.slot.is_some().then(|| confirmed("postrider slot drop"));
        return Ok(drop
            .into_iter()
            .chain([forget, "postrider init --existing publish".to_owned()])
            .collect());
    }
    let mut steps = vec![format!("select postrider.stop_polling('{slot}', discard_pending => true)")];
    steps.extend((UnsentEvents::count(admin, slot).await? != UnsentEvents::default()).then_some(forget));
    let backfill = Backfill { columns: target.mapping.clone(), delivered: None };
    steps.push(init_command(Some(&backfill)).to_owned());
    Ok(steps)
}

/// Fails if a relay that has never run would begin by repeating what the application's poller has sent.
pub async fn check_first_start(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    if target.marking.is_none() {
        return Ok(());
    }
    // Delivery does not need the privileges that these queries need, so their failure must not stop the relay.
    if !matches!(is_unused(admin, target, inspection).await, Ok(true))
        || !matches!(has_finished_rows(admin, target, inspection).await, Ok(true))
        || preflight::inspect(admin, target).await?.backfill().is_some()
    {
        return Ok(());
    }
    let what = format!("the relay {} would repeat events that were sent since it was set up", target.slot());
    let why = format!(
        "their rows are already marked or deleted, probably by your own poller; stop that poller, and then let init send \
         the rows that it has not finished, which discards the relay's copies of {}",
        describe_events(admin, target, inspection).await?
    );
    Err(FatalProblem::new(Reason::ExistingRows, what, why).fix("postrider init --existing publish").into())
}
