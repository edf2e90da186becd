//! Finds out why a walsender has failed, and whether a new session can help.

use tokio::time::timeout;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::{self, Operation};
use crate::connect::wire::WireError;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::preflight::source_kind::Source;
use crate::source::wal::decode::OpenTransaction;
use crate::source::wal::unsendable;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;

/// Classifies the end of a session by its SQLSTATE or, if that is ambiguous, by inspecting the server. `open`
/// is the transaction that was being received.
pub(super) async fn classify_error(
    admin: &Admin,
    target: &RelayTarget,
    ended: &WireError,
    open: Option<OpenTransaction>,
) -> Error {
    let outage = || Error::Outage(format!("stream the slot {}: {ended}", target.slot()));
    let WireError::Server { code, message } = ended else { return outage() };
    // This untranslated message means that a row exceeds 1 GiB as text.
    let code = if message.starts_with("invalid memory alloc request size") { "54000" } else { code.as_str() };
    if sqlstate::is_fatal(Operation::Replicate, code) {
        let error =
            sqlstate::refused("stream the slot", Operation::Replicate, code, message, &admin.0.server);
        return match (error, open) {
            (Error::Stop(mut problem), Some(open)) if problem.reason == Reason::Unsendable => {
                // Rows written in a subtransaction have a higher xmin.
                problem.why = format!(
                    "{}; in the outbox its rows have xmin = {}, or slightly higher",
                    problem.why, open.xid
                );
                problem.cure = vec![unsendable::advance_command(open.position_after_transaction())];
                Error::Stop(problem)
            }
            (error, _) => error,
        };
    }
    let inspection = match timeout(QUERY_TIMEOUT, preflight::inspect(admin, target)).await {
        Ok(Ok(inspection)) if !inspection.in_recovery && inspection.source().kind() == Source::Wal => {
            inspection
        }
        _ => return outage(),
    };
    if let Err(problem) = inspection.check(target) {
        return problem.into();
    }
    match code {
        // A file is missing, and the message names a WAL segment.
        "58P01" if message.split(|c: char| !c.is_ascii_hexdigit()).any(|word| word.len() == 24) => {
            let what = format!("the slot {} is lost: {message}", target.slot());
            let why = "the server lacks WAL that the slot needs, which happens when a slot is \
                copied to a standby that was created later; the fix replaces the slot and \
                sends what is still in the outbox";
            FatalProblem::new(Reason::SlotLost, what, why)
                .fix("postrider slot drop --yes")
                .fix("postrider recover")
                .into()
        }
        "55006" => Error::Standby { pid: inspection.slot_holder() },
        // The slot exists, so the undefined object is the publication as of the slot's position.
        "42704" => {
            let what = format!("the slot {} cannot continue: {message}", target.slot());
            let why = format!(
                "the publication {} is younger than the WAL that the slot still reads; the relay skips \
                 that WAL and records a gap",
                quoted(target.publication())
            );
            FatalProblem::new(Reason::PublicationYounger, what, why).fix("postrider recover").into()
        }
        _ => outage(),
    }
}
