//! Takes two events through the quarantine for `doctor`, with the relay's own tasks.

use std::sync::Mutex;
use std::time::Duration;

use postrider_relay::quarantine::task::{Survey, Task, TaskOutput};
use postrider_relay::quarantine::{NewRow, RowCause, Scope, StoredMessage};
use postrider_relay::{AggregateKey, Lsn, Position, Reason};
use tokio::time::timeout;

use super::{BATCH_TIMEOUT, Quarantine, Transaction, name_and_limit};
use crate::connect::admin::Admin;
use crate::connect::rehearsal::{SCRATCH_SLOT, require_effect};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::source_kind::Source;
use crate::sql::target::RelayTarget;

const WHAT: &str = "use the quarantine";
const TABLE: &str = "postrider.quarantine";
/// A retention period that no row has reached, so that pruning locks none.
const CENTURY: Duration = Duration::from_hours(100 * 365 * 24);

/// Stores and retries a failed event, then stores and finishes a waiting one. The rows belong to no relay, so this needs
/// neither the slot nor a lock that a relay takes.
///
/// A role without DELETE cannot finish a waiting event. That is an error only if the relay `spills`.
pub async fn rehearse(
    admin: &Admin,
    target: &RelayTarget,
    source: Source,
    spills: bool,
) -> Result<(), Error> {
    let owner = Quarantine {
        is_session_recorded: false,
        admin: admin.clone(),
        target: target.clone(),
        slot: SCRATCH_SLOT.to_owned(),
        walsender_pid: None,
        lease: None,
        clean: true,
    };
    let perform = async |task: Task| {
        let what = name_and_limit(&task).0;
        let transaction = Transaction {
            last_decision: 0,
            seen_decision: 0,
            owner: &owner,
            client: &admin.0.client,
            server: &admin.0.server,
            source,
            slot: SCRATCH_SLOT,
            what,
            confirmed: Lsn(0),
            is_unlogged: false,
            change: Mutex::default(),
            row_by_row: false,
        };
        let output = timeout(BATCH_TIMEOUT, Box::pin(transaction.perform(&task))).await;
        let output = output.map_err(|_| Error::outage(what, "no answer in time"))??;
        Ok::<_, Error>((output, transaction.change.into_inner().unwrap_or_default()))
    };
    let may_delete = format!("select where has_table_privilege('{TABLE}', 'delete')");
    let has_waiting_rows = spills || admin.exists(WHAT, Operation::Relay, &may_delete, &[]).await?;
    let (failed, waiting) = (row(0, RowCause::Route), row(1, RowCause::BusyAggregate));
    let steps = async {
        perform(Task::Open { positions: 1 }).await?;
        let position = failed.position;
        perform(Task::Store(vec![failed])).await?;
        perform(Task::Page { busy: Vec::new(), busy_rows: Vec::new(), rows: 1, bytes: 1 }).await?;
        if let (TaskOutput::Changed { rows, .. }, _) = perform(Task::Delivered(vec![position])).await? {
            require_effect("store and update a quarantined event", TABLE, rows)?;
        }
        perform(Task::Prune { after: None, keep: CENTURY }).await?;
        if has_waiting_rows {
            let delivered = vec![waiting.position];
            perform(Task::Store(vec![waiting])).await?;
            perform(Task::ReadDue { after: None, rows: 1, bytes: 1 }).await?;
            perform(Task::Survey(Survey { aggregates: true, ..Survey::default() })).await?;
            let (_, change) =
                perform(Task::Finish { delivered, failed: Vec::new(), replays: Vec::new() }).await?;
            require_effect("store and delete a waiting event", TABLE, change.spilled.unsigned_abs())?;
        }
        Ok(())
    };
    admin.rehearse(WHAT, steps).await
}

fn row(index: u32, cause: RowCause) -> NewRow {
    let has_failed = cause == RowCause::Route;
    let name = || Some("doctor".into());
    NewRow {
        position: Position { commit_lsn: Lsn(1), index },
        scope: Scope::Key,
        released: has_failed,
        reason: if has_failed { Reason::Unrouted } else { Reason::Follower },
        detail: "a test row of postrider doctor".to_owned(),
        attempts: 0,
        aggregate: Some(AggregateKey::new("doctor", &index.to_string())),
        committed_us: 0,
        message: StoredMessage {
            exchange: Some("doctor".into()),
            routing_key: name(),
            message_id: name(),
            event_type: name(),
            body: Some("{}".into()),
            ..StoredMessage::default()
        },
        cause,
        due_us: None,
        replay: None,
        is_erased: false,
        row_key: None,
    }
}
