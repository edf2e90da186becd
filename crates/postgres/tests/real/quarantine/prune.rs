//! Pruning of finished quarantine rows and requests.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use postrider_operator::diagnose;
use postrider_postgres::{FindingCode, Quarantine, Severity};
use postrider_relay::Position;
use postrider_relay::quarantine::task::{Task, TaskOutput};

use testenv::eventually;

use super::{Fixture, at, event_scoped, row};
use crate::support::LIMIT;

const WEEK: Duration = Duration::from_hours(7 * 24);

impl Fixture {
    /// Returns the deleted rows, the deleted requests, and the position to continue from.
    async fn prune(&mut self, after: Option<Position>) -> Result<(u64, u64, Option<Position>)> {
        match self.perform(&Task::Prune { after, keep: WEEK }).await? {
            TaskOutput::Pruned { rows, requests, next } => Ok((rows, requests, next)),
            other => bail!("pruned: {other:?}"),
        }
    }

    async fn positions_left(&self) -> Result<Vec<String>> {
        let left = "select regexp_replace(commit_lsn::text, '/0+(?=.)', '/')
            from postrider.quarantine q order by q.commit_lsn";
        Ok(self.env.sql.query(left, &[]).await?.iter().map(|row| row.get(0)).collect())
    }

    /// Inserts a request that is eight days old.
    async fn insert_old_request(&self, argument: &str) -> Result<()> {
        self.env
            .execute(&format!(
                "insert into postrider.command (verb, argument, requested_at)
                 values ('retry', '{argument}', now() - interval '8 days')"
            ))
            .await
    }

    async fn requests_left(&self) -> Result<i64> {
        Ok(self.env.sql.query_one("select count(*) from postrider.command", &[]).await?.get(0))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_old_finished_rows_before_the_slot_are_deleted() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_prune").await?;
    let rows = (1..=6).map(|n| event_scoped(row(at(n), "a"))).chain([fixture.row(1, "b")]).collect();
    fixture.store(rows).await?;
    fixture.env
        .execute(
            "update postrider.quarantine set changed_at = now() - interval '8 days';
             update postrider.quarantine set state = 'delivered' where commit_lsn in ('0/1', '0/2') or commit_lsn > '0/6';
             update postrider.quarantine set state = 'discarded' where commit_lsn in ('0/3');
             update postrider.quarantine set state = 'released' where commit_lsn in ('0/4');
             update postrider.quarantine set changed_at = now() - interval '6 days' where commit_lsn = '0/2';
             create temp table other as select * from postrider.quarantine; update other set slot = 'other';
             insert into postrider.quarantine select * from other",
        )
        .await?;
    let others = "delete from postrider.quarantine where slot = 'other'";
    // Rows that are after the slot's position, recent, undelivered or another slot's are kept.
    assert_eq!(fixture.prune(None).await?, (2, 0, None));
    assert_eq!(fixture.env.sql.execute(others, &[]).await?, 7);
    let later = at(fixture.start + 1).commit_lsn.to_string();
    assert_eq!(fixture.positions_left().await?, ["0/2", "0/4", "0/5", "0/6", &later]);
    assert_eq!(fixture.prune(None).await?, (0, 0, None));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_works_in_batches_and_skips_locked_rows() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_prune_pages").await?;
    fixture.store((1..=1200).map(|n| event_scoped(row(at(n), "a"))).collect()).await?;
    fixture
        .env
        .execute(
            "update postrider.quarantine set changed_at = now() - interval '8 days',
               state = case when index = 0 then 'discarded' end",
        )
        .await?;
    let holder = super::sessions::blocker(
        "quarantine_prune_pages",
        "select from postrider.quarantine where commit_lsn = '0/7' for update",
    )
    .await?;
    let mut after = None;
    for (rows, last) in [(499, Some(500)), (500, Some(1000)), (200, None)] {
        let last = last.map(at);
        assert_eq!(fixture.prune(after).await?, (rows, 0, last));
        after = last;
    }
    holder.batch_execute("commit").await?;
    assert_eq!(fixture.prune(None).await?, (1, 0, None));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_deleted_after_the_slot_passes_it() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_prune_requests").await?;
    let slot = fixture.env.target.slot().to_owned();
    fixture.insert_old_request(&format!("{{\"slot\": \"{slot}\"}}")).await?;
    fixture.insert_old_request("{}").await?;
    fixture.insert_old_request("{\"slot\": \"other\"}").await?;
    fixture
        .env
        .execute(&format!(
            "insert into postrider.command (verb, argument) values ('retry', '{{\"slot\": \"{slot}\"}}')"
        ))
        .await?;
    assert_eq!(fixture.prune(None).await?, (0, 0, None), "the slot has not read them");

    drop(fixture.stream);
    fixture.env.slot_is_free().await?;
    // `catalog_xmin` advances when a checkpoint's list of running transactions is acknowledged. Transactions
    // in other databases can hold it back.
    let passed = format!(
        "select bool_and(age(c.xmin) > age(s.catalog_xmin))
         from postrider.command c, pg_replication_slots s where s.slot_name = '{slot}'"
    );
    eventually("the slot to pass every request", LIMIT, async || {
        fixture.env.execute("checkpoint").await?;
        fixture
            .env
            .execute(&format!("select pg_replication_slot_advance('{slot}', pg_current_wal_lsn())"))
            .await?;
        Ok(fixture.env.sql.query_one(&passed, &[]).await?.get::<_, bool>(0).then_some(()))
    })
    .await?;
    let (_admin, stream) = fixture.env.run().await?;
    fixture.quarantine =
        Quarantine::connect(&fixture.env.server(), &fixture.env.target, Some(stream.walsender_pid())).await?;
    fixture.stream = stream;
    assert_eq!(fixture.prune(None).await?, (0, 2, None));
    assert_eq!(fixture.requests_left().await?, 2, "one is young, and one is for another slot");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_delete_privilege_skips_pruning_and_is_reported_by_doctor() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_prune_rights").await?;
    fixture.store(vec![event_scoped(row(at(1), "a"))]).await?;
    fixture
        .env
        .execute(
            "update postrider.quarantine set state = 'delivered', changed_at = now() - interval '8 days';
             revoke delete on postrider.quarantine, postrider.command from RELAY_ROLE",
        )
        .await?;
    assert_eq!(fixture.prune(None).await?, (0, 0, None));
    let found = async |fixture: &Fixture| {
        let findings = diagnose(&fixture.env.admin().await?, &fixture.env.target, &[], true).await?;
        anyhow::Ok(findings.into_iter().find(|finding| finding.cause == FindingCode::UsefulRight))
    };
    let Some(finding) = found(&fixture).await? else { bail!("the doctor finds nothing") };
    ensure!(finding.severity == Severity::Warning, "{finding:?}");
    for statement in &finding.cure {
        fixture.env.execute(statement).await?;
    }
    assert_eq!(found(&fixture).await?, None);
    assert_eq!(fixture.prune(None).await?, (1, 0, None));
    Ok(())
}
