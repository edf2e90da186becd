//! The test event that shows whether the stream delivers.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::relay_row::COMMITS_LOCALLY;

/// Commits the test event as a logical decoding message, which needs no table and no table privileges. The commit does
/// not wait for a synchronous standby.
pub async fn emit_canary(admin: &Admin, prefix: &str, content: &str) -> Result<(), Error> {
    let statement = format!("select pg_logical_emit_message(true, $1, $2)::text where {COMMITS_LOCALLY}");
    admin.query("commit a test event", Operation::Relay, &statement, &[prefix, content]).await.map(drop)
}
