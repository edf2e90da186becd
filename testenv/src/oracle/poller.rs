//! Detects whether a database uses the polling source.

use anyhow::{Context as _, Result};
use tokio_postgres::Client;

/// The `postgres.slot` names of the relays that poll this database.
pub(crate) async fn polled_slots(sql: &Client) -> Result<Vec<String>> {
    let exists = sql.query_one("select to_regclass('postrider.poller') is not null", &[]).await;
    if !exists.context("look for postrider.poller")?.get::<_, bool>(0) {
        return Ok(Vec::new());
    }
    let rows = sql.query("select slot from postrider.poller", &[]).await.context("read postrider.poller")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
