//! What a relay that marks rows does before it reads the first event of a session.

use postrider_relay::{FollowedTable, KeyColumns};

use super::receipts::require_receipts;
use super::row::key::TableKey;
use super::table::Table;
use super::{selection, stored_events};
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::source;
use crate::sql::target::{RelayTarget, TableName};

/// The target with the tables that a session reads besides the configured ones, because `init` has added them.
pub fn with_followed_tables(target: &RelayTarget, followed: &[FollowedTable]) -> RelayTarget {
    let mut tables = target.tables().to_vec();
    for table in followed {
        let name = TableName { schema: table.name.schema.to_string(), table: table.name.name.to_string() };
        if !tables.contains(&name) && name != TableName::ours("command") {
            tables.push(name);
        }
    }
    target.with_tables(tables)
}

/// Returns the key of each table that has one. This needs no privilege on the tables.
pub async fn key_columns(admin: &Admin, target: &RelayTarget) -> Result<Vec<KeyColumns>, Error> {
    let mut keys = Vec::new();
    for name in target.tables() {
        if let Some(outbox) = source::describe_outbox(admin, name, &target.mapping).await? {
            keys.extend(TableKey::find(admin, target, &outbox).await?.map(|key| key.columns));
        }
    }
    Ok(keys)
}

/// Records the settings, and finds the rows of events that were stored without a key. Call it before a session sends a stored
/// event, because a delivered timer leaves no trace.
pub async fn prepare(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    selection::follow(admin, target).await?;
    require_receipts(admin).await?;
    stored_events::adopt(admin, target, &Table::all(admin, target, None).await?).await
}
