//! Hands the tables that `init` adds to the running relay, and says whether the application may write to them.

use std::time::Duration;

use postrider_postgres::internal::preflight::{self, added_tables};
use postrider_postgres::{Admin, RelayTarget, Source, TableName};

use super::summary::table_list;
use crate::config::{Config, build};
use crate::output::{notice, print};

/// A relay notices an added table at its next check, which by default is within a second.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Announces the tables `added`. Returns false if a relay is running that passes over their rows.
pub(super) async fn add_tables(
    config: &Config,
    admin: &Admin,
    target: &RelayTarget,
    source: Source,
    added: &[TableName],
) -> anyhow::Result<bool> {
    if source == Source::Wal {
        added_tables::announce(admin, target, added, &build::mapping_hash(config)).await?;
    }
    if added.is_empty() || !preflight::inspect(admin, target).await?.source().is_active() {
        return Ok(true);
    }
    let tables = table_list(added);
    let limit = RELAY_TIMEOUT + config.postgres.report_every;
    if source == Source::Polling {
        notice(&format!(
            "the running relay sends the events of {tables} with its own settings; if they need other columns, routes or \
             formats, the application must not write to them until a relay with this configuration has taken over"
        ));
    } else if added_tables::wait_until_read(admin, target, limit).await? {
        print(&format!("the running relay now also reads {tables}\n"))?;
    } else {
        notice(&format!(
            "the application must not write to {tables} until a relay with this configuration has taken over, or those \
             events will be a gap: the running relay has not begun to read them, as happens if it has another version or \
             other settings for columns, routes or formats"
        ));
        return Ok(false);
    }
    Ok(true)
}
