//! The broker's clock, by the header `Date` of its management API: seconds, which is enough.

use std::time::{Duration, SystemTime};

use super::finding::{Finding, Level};
use super::list::Code;
use crate::http::metrics::Side;

/// The same as on the Postgres side.
const SKEW_MIN: Duration = Duration::from_secs(5);

/// `told` stood in an answer that came just now.
pub(super) fn judge(told: SystemTime) -> Option<Finding> {
    let now = SystemTime::now();
    let (by, how) = match told.duration_since(now) {
        Ok(ahead) => (ahead, "ahead of"),
        Err(behind) => (behind.duration(), "behind"),
    };
    (by >= SKEW_MIN).then(|| {
        let what = format!("the broker's clock is {} s {how} this machine's", by.as_secs());
        let why =
            "ages and delays that consumers tell are wrong by that; let both follow the same time server";
        Finding::new(Code::Clock, Side::Broker, Level::Warning, what, why)
    })
}
