//! `postrider identity new`: removes what a copy of a database has inherited from the original's relay.

use std::time::Duration;

use super::guard;
use super::own_poller::remove_unused;
use super::slot::UnsentEvents;
use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::inspect::Inspection;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

const WHAT: &str = "remove the copied relay";
/// The quarantine can hold a large backlog.
const DELETE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Fails unless the relay `copied` can be replaced by `own`, which usually has the same name. Returns the state of `copied`.
pub async fn check(admin: &Admin, copied: &RelayTarget, own: &RelayTarget) -> Result<Inspection, Error> {
    let (inspection, name) = (preflight::inspect(admin, copied).await?, copied.slot());
    if inspection.record.is_none() {
        let what = format!("the database has no relay {name}");
        let why = "check postgres.slot, or name the original's relay with --replaces. If an interrupted command has already \
            removed it, continue with postrider init --existing skip, and add --source polling if it polled";
        return Err(FatalProblem::new(Reason::SlotUnrecorded, what, why).into());
    }
    if inspection.has_running_relay() || source::unsendable_lock(admin, name).await?.is_some() {
        let what = format!("the relay {name} is running on this database");
        let why = "postgres.url may name the original, whose unsent events would be lost; if it names the copy, stop that \
            relay first, or wait until a polling relay's lease that was copied has expired";
        return Err(FatalProblem::new(Reason::OtherBroker, what, why).into());
    }
    let slot = preflight::inspect(admin, own).await?.slot;
    if inspection.poller().is_none() && slot.is_some_and(|slot| !slot.is_ours(&inspection.database)) {
        let what = format!("the slot {} belongs to another database of this server", own.slot());
        let why = format!(
            "set postgres.slot to a new name, and then run postrider identity new --replaces {name} --yes"
        );
        return Err(FatalProblem::new(Reason::SlotKind, what, why).into());
    }
    Ok(inspection)
}

/// Removes the relay that [`check`] has inspected, with its unsent events and its consumers. The relay `own` inherits the
/// decisions not to send an event.
///
/// The record goes after those steps. If this is interrupted, it keeps refusing other brokers, and the command can be repeated.
pub async fn remove(
    admin: &Admin,
    copied: &RelayTarget,
    own: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    let slot = [copied.slot()];
    let stored =
        "delete from postrider.quarantine where slot = $1 and state not in ('discarded', 'cancelled')";
    admin.query_within(WHAT, Operation::Relay, DELETE_TIMEOUT, stored, &text_parameters(&slot)).await?;
    let inherit = "update postrider.quarantine set slot = $2 where slot = $1 and slot <> $2";
    let names = [copied.slot(), own.slot()];
    admin.query_within(WHAT, Operation::Relay, DELETE_TIMEOUT, inherit, &text_parameters(&names)).await?;
    if preflight::has_own_table(admin, "consumer").await? {
        admin
            .execute(WHAT, Operation::Relay, "delete from postrider.consumer where slot = $1", copied.slot())
            .await?;
    }
    remove_unused(admin, copied, inspection).await?;
    UnsentEvents::delete(admin, copied.slot()).await?;
    Box::pin(guard::remove(admin, copied.slot())).await.map(drop)
}
