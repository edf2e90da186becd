//! Detects clock skew between this machine and the broker.

use std::time::{Duration, SystemTime};

use super::finding::{Finding, Level};
use super::list::Code;

/// The smallest skew that is reported. The PostgreSQL check uses the same value.
const SKEW_MIN: Duration = Duration::from_secs(5);

/// `broker_time` is the `Date` header of a management API response that has just arrived.
pub(super) fn check(broker_time: SystemTime) -> Option<Finding> {
    let now = SystemTime::now();
    let (skew, direction) = match broker_time.duration_since(now) {
        Ok(ahead) => (ahead, "ahead of"),
        Err(behind) => (behind.duration(), "behind"),
    };
    (skew >= SKEW_MIN).then(|| {
        let what = format!("the broker's clock is {} s {direction} this machine's", skew.as_secs());
        let why = "consumers will compute wrong message ages; synchronise both clocks with NTP";
        Finding::broker(Code::Clock, Level::Warning, what, why)
    })
}
