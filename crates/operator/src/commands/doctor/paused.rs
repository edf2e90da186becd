//! Reports whether an aggregate or a route keeps the running relay from reading.

use postrider_service::http::status::Status;

use super::finding::{Finding, Level};
use super::list::Code;

pub(super) fn check(relay: Status) -> Option<Finding> {
    let paused = relay.paused?;
    let finding = Finding::broker(Code::ReadingPaused, Level::Warning, paused.describe(), "");
    Some(finding.fixes(paused.remedies(&relay.spilled.unwrap_or_default())))
}
