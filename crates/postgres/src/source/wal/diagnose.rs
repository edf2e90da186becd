//! Finds out why a walsender has failed, and whether a new session can help.

use tokio::time::timeout;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::{self, Operation};
use crate::connect::wire::WireError;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::preflight::inspect::Inspection;
use crate::preflight::server_faults::Fault;
use crate::preflight::source_kind::Source;
use crate::source::peek::{BRIEF, Until, peek};
use crate::source::wal::decode::OpenTransaction;
use crate::source::wal::unsendable;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;

const INTERNAL_ERROR: &str = "XX000";
/// This message is not translated. It usually means that a row exceeds 1 GiB as text.
const FAILED_ALLOCATION: &str = "invalid memory alloc request size";
const REPLACE_SLOT: [&str; 2] = ["postrider slot drop --yes", "postrider recover"];
/// The limit of [`check_decodable`]. A relay that meets a failure has acknowledged nearly everything before it.
const CHECKED_CHANGES: u32 = 100_000;

/// What to do if the server keeps failing with an internal error. PostgreSQL also reports faults that pass with that code, so
/// the slot is left to an operator.
pub const UNDECODABLE_ADVICE: &str = "the slot keeps its events, so first remove any cause that the message names, such as a \
    full quota, or try a newer minor release of PostgreSQL; as a last resort, stop the relays and run `postrider slot drop \
    --yes` and `postrider recover`, which loses logical messages and the undelivered events whose rows were deleted";

/// Fails if the server has an internal error while it decodes the next transactions of a slot that nobody reads. The check has
/// a time limit and ignores other errors, so passing it proves nothing.
pub async fn check_decodable(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), FatalProblem> {
    let is_unused = inspection.slot.is_some() && inspection.slot_holder().is_none();
    if !is_unused || !matches!(unsendable::unsendable_lock(admin, target.slot()).await, Ok(None)) {
        return Ok(());
    }
    let peeked = peek(admin, target, inspection, Until::changes(CHECKED_CHANGES), Some(BRIEF)).await;
    let Some(error @ WireError::Server { code, message }) = &peeked.error else { return Ok(()) };
    let is_large_row =
        message.starts_with(FAILED_ALLOCATION) && inspection.server_fault() != Some(Fault::FailedAllocation);
    if code != INTERNAL_ERROR || is_large_row {
        return Ok(());
    }
    let what = format!("the server fails to decode the slot {}: {error}", target.slot());
    Err(FatalProblem::new(Reason::SlotLost, what, UNDECODABLE_ADVICE))
}

/// Classifies the end of a session by its SQLSTATE or, if that is ambiguous, by inspecting the server. `open`
/// is the transaction that was being received.
pub(super) async fn classify_error(
    admin: &Admin,
    target: &RelayTarget,
    ended: &WireError,
    open: Option<OpenTransaction>,
) -> Error {
    let outage = || ended.clone().into_outage(&format!("stream the slot {}", target.slot()));
    let WireError::Server { code, message } = ended else { return outage() };
    let inspect = async || timeout(QUERY_TIMEOUT, preflight::inspect(admin, target)).await;
    // A known fault of the server has the same message, but occurs between transactions.
    let has_allocation_fault = async || matches!(inspect().await, Ok(Ok(server)) if server.server_fault() == Some(Fault::FailedAllocation));
    let is_large_row =
        message.starts_with(FAILED_ALLOCATION) && (open.is_some() || !has_allocation_fault().await);
    let code = if is_large_row { "54000" } else { code.as_str() };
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
    let inspection = match inspect().await {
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
            FatalProblem::new(Reason::SlotLost, what, why).fixes(REPLACE_SLOT).into()
        }
        INTERNAL_ERROR => Error::decoding_failure(ended),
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
