//! Reads the quarantine and submits retry requests through SQL.

use anyhow::{Context as _, Result, ensure};
use testenv::eventually;
use testenv::oracle::{Quarantine, State};

use super::scenario::{LIMIT, Scenario};

/// Requests a retry of all parked rows, by aggregate for scope `key` and by position otherwise.
const RETRY: &str = "
    with parked as (
        select * from postrider.quarantine where slot = $1 and state = 'parked'
    )
    insert into postrider.command (verb, argument)
    select 'retry', jsonb_build_object(
        'slot', $1,
        'aggregates', (select coalesce(jsonb_agg(distinct encode(aggregate_key, 'hex')), '[]')
                         from parked where scope = 'key' and aggregate_key is not null),
        'positions', (select coalesce(jsonb_agg(commit_lsn || '/' || index), '[]')
                        from parked where scope = 'event' or aggregate_key is null))";

impl Scenario {
    /// Reads the quarantine rows of this test's slot.
    pub(crate) async fn quarantine(&self) -> Result<Quarantine> {
        Quarantine::read(&*self.env.sql().await?, self.env.name()).await
    }

    /// Waits until the quarantine satisfies `condition`.
    pub(crate) async fn wait_quarantine(
        &self,
        what: &str,
        condition: impl Fn(&Quarantine) -> bool,
    ) -> Result<Quarantine> {
        let sql = self.env.sql().await?;
        let mut last = Quarantine::default();
        let waited = eventually(what, LIMIT, async || {
            last = Quarantine::read(&sql, self.env.name()).await?;
            Ok(condition(&last).then(|| last.clone()))
        });
        let waited = waited.await;
        waited.with_context(|| {
            let rows = last.rows();
            format!("{} rows, {} undelivered, the last {:?}", rows.len(), last.undelivered(), rows.last())
        })
    }

    /// Waits until this event is parked.
    pub(crate) async fn wait_parked(&self, message_id: &str) -> Result<Quarantine> {
        let parked = |found: &Quarantine| found.of(message_id).is_some_and(|row| row.state == State::Parked);
        self.wait_quarantine(&format!("{message_id} to be parked"), parked).await
    }

    /// Requests a retry of all parked events.
    pub(crate) async fn retry(&self) -> Result<()> {
        let sql = self.env.sql().await?;
        sql.execute(RETRY, &[&self.env.name()]).await.context("ask for a retry").map(drop)
    }

    /// Repeats the retry request until every row is delivered.
    pub(crate) async fn retry_all(&self) -> Result<()> {
        let mut requests = 0;
        let empty = eventually("the quarantine to be empty", LIMIT, async || {
            let found = self.quarantine().await?;
            if found.in_state(State::Parked).next().is_some()
                && found.in_state(State::Released).next().is_none()
            {
                requests += 1;
                self.retry().await?;
            }
            Ok((found.undelivered() == 0).then_some(()))
        });
        empty.await.with_context(|| format!("asked {requests} times"))
    }

    /// Checks that exactly these `(message id, reason)` pairs are parked, in this order.
    pub(crate) async fn expect_parked(&self, expected: &[(&str, &str)]) -> Result<()> {
        let found = self.quarantine().await?;
        let rows = found.in_state(State::Parked);
        let rows: Vec<_> = rows.map(|row| (row.message_id.as_deref().unwrap_or("?"), &*row.reason)).collect();
        ensure!(rows == expected, "expected {expected:?} parked: {rows:?}");
        ensure!(found.undelivered() == rows.len(), "expected nothing released: {found:?}");
        Ok(())
    }
}
