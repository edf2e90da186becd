//! Notices that a polling trigger was disabled or replaced, before any event that it has captured since is passed on.
//!
//! Enabling a trigger waits for the table's writers. A snapshot that has a later event therefore also has the new version of
//! the trigger's catalog row.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// The versions of a relay's triggers at one moment. The copies on partitions are left to the periodic check, so that the cost
/// of a page does not grow with their number.
pub struct TriggerVersions {
    /// An SQL condition that holds while all of them are current.
    pub(super) are_current: String,
}

impl TriggerVersions {
    /// Call this before the check that decides whether there is a gap.
    pub async fn read(admin: &Admin, slot: &str) -> Result<Self, Error> {
        let statement = "select coalesce(string_agg(format(
              'exists (select from pg_catalog.pg_trigger where oid = %L and xmin = %L)', id, version), ' and '), 'true')
            from postrider.capture_triggers($1) where not inherited";
        let rows = admin.query("read the polling triggers", Operation::Poll, statement, &[slot]).await?;
        Ok(Self { are_current: rows[0].get(0) })
    }
}
