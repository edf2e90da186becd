//! With synchronous replication, the relay neither delays commits nor confirms them, and it names a missing standby.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use testenv::relay::Relay;
use testenv::{LIMIT, PostgresOptions, Source, Stop, eventually};
use tokio::time::timeout;

use super::cluster::Cluster;
use crate::support::observe_for;

const EVENT: &str = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, headers)
    values ('order', gen_random_uuid(), 'placed', $1::text::jsonb) returning id::text";
const WAITING: &str =
    "select true from pg_stat_activity where wait_event = 'SyncRep' and query like 'insert%'";

const NO_SESSIONS: &str = "select count(*) = 0 from pg_stat_activity where usename = 'postrider_relay'";

/// Returns a cluster whose standby is stopped, so that the relay gets the first walsender and wins any tie.
async fn with_stopped_standby(test: &str, source: Source) -> Result<Cluster> {
    let mut cluster = Cluster::with_standby(test, PostgresOptions::default()).await?;
    cluster.admin().expect(source.init_arguments()).await?;
    cluster.env.grant().await?;
    cluster.env.set("http.stalled_after_ms", "1000");
    cluster.env.set("polling.lease_ms", "3000");
    cluster.nodes[1].stop(Stop::Fast).await?;
    Ok(cluster)
}

/// Checks that commits succeed, including the relay's writes to the quarantine, and that events are acknowledged.
async fn expect_commits(cluster: &Cluster, relay: &mut Relay) -> Result<()> {
    relay.wait_ready(LIMIT).await?;
    let env = &cluster.env;
    let commits = async {
        let poison: String = env.sql.query_one(EVENT, &[&r#"{"CC": 1}"#]).await?.get(0);
        env.wait_message(&env.write_event().await?).await?;
        cluster
            .wait_until(0, &format!("select true from postrider.quarantine where outbox_id = '{poison}'"))
            .await?;
        env.wait_acknowledged().await
    };
    timeout(LIMIT, commits).await.with_context(|| relay.log_text())?.map(drop)
}

pub(super) async fn wait_detail(relay: &Relay, text: &str) -> Result<()> {
    let is_named = async || Ok(relay.status().await?["detail"].to_string().contains(text).then_some(()));
    eventually(text, LIMIT, is_named).await.with_context(|| relay.log_text())
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_flow_if_a_wildcard_matches_the_relay() -> Result<()> {
    let mut cluster = with_stopped_standby("wildcard", Source::Wal).await?;
    let mut relay = cluster.start_relay().await?;
    cluster.nodes[1].start_again().await?;
    cluster.set(0, "synchronous_standby_names", "*")?;
    relay.wait_log("the relay counts as a synchronous standby", LIMIT).await?;
    cluster.expect_finding("PR-050", "the relay counts as a synchronous standby").await?;
    expect_commits(&cluster, &mut relay).await
}

/// Waits until a commit that began after this call has waited for a standby, and returns its process.
pub(super) async fn next_waiter(cluster: &Cluster, relay: &Relay) -> Result<i32> {
    let sql = cluster.sql(0).await?;
    let query =
        "select pid from pg_stat_activity where wait_event = 'SyncRep' and usename = 'postrider_relay'
                 and query_start > (select backend_start from pg_stat_activity where pid = pg_backend_pid())";
    let waiter = async || Ok(sql.query(query, &[]).await?.first().map(|row| row.get(0)));
    eventually("the relay to wait for a standby", LIMIT, waiter).await.with_context(|| relay.log_text())
}

/// No standby is connected, so any commit that returns was confirmed by the relay.
#[tokio::test(flavor = "multi_thread")]
async fn the_relay_confirms_no_commit_in_place_of_a_standby() -> Result<()> {
    let cluster = Cluster::single("no_standby", PostgresOptions::default()).await?;
    cluster.execute("create table unpublished ()").await?;
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    cluster.set(0, "synchronous_standby_names", "absent")?;
    cluster.wait_until(0, "select current_setting('synchronous_standby_names') = 'absent'").await?;
    // The checkpointer puts the setting into effect.
    cluster.execute("checkpoint").await?;
    let sql = cluster.sql(0).await?;
    // The relay reads past a waiting commit only if that has no event.
    let commit = sql.batch_execute("insert into unpublished default values");
    let faults = async {
        cluster.wait_until(0, WAITING).await?;
        let end = cluster.wal_end().await?;
        cluster.env.execute("set synchronous_commit = local").await?;
        cluster.env.wait_message(&cluster.env.write_event().await?).await?;
        next_waiter(&cluster, &relay).await?;
        cluster.set(0, "synchronous_standby_names", "*")?;
        for signal in ["pg_cancel_backend", "pg_terminate_backend"] {
            cluster.execute(&format!("select {signal}({})", next_waiter(&cluster, &relay).await?)).await?;
        }
        // The stored position is now beyond the waiting commit, and the next relay would resume there.
        relay.kill().await?;
        cluster.wait_until(0, NO_SESSIONS).await?;
        relay = cluster.program().run()?;
        wait_detail(&relay, "a synchronous standby is not connected").await?;
        next_waiter(&cluster, &relay).await?;
        ensure!(cluster.env.slot().await?.confirmed_flush_lsn < end, "{}", relay.log_text());
        cluster.wait_until(0, WAITING).await
    };
    tokio::select! {
        result = commit => bail!("the commit has ended without a standby: {result:?}"),
        result = faults => result?,
    }
    cluster.set(0, "synchronous_standby_names", "")?;
    cluster.deliver(&relay).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_announces_the_relay_only_once() -> Result<()> {
    let cluster = Cluster::with_standby("quorum", PostgresOptions::default()).await?;
    cluster.set(0, "synchronous_standby_names", "ANY 1 (*)")?;
    let mut relay = cluster.start_relay().await?;
    expect_commits(&cluster, &mut relay).await?;
    let announcements = || cluster.nodes[0].log().matches("is now a candidate for quorum").count();
    let before = announcements();
    for _ in 0..5 {
        cluster.deliver(&relay).await?;
    }
    assert_eq!(announcements(), before);
    // With priorities, the relay must give its place back.
    cluster.set(0, "synchronous_standby_names", "*")?;
    cluster
        .wait_until(
            0,
            "select true from pg_stat_replication where usename = 'postrider_relay' and flush_lsn is null",
        )
        .await?;
    expect_commits(&cluster, &mut relay).await
}

mod extended {
    use std::process::Stdio;

    use tokio::process::{Child, Command};

    use super::*;

    /// Starts `pg_basebackup`, which has a walsender but is not a standby. The backup never finishes, because its
    /// output is not read.
    async fn start_endless_backup(cluster: &Cluster) -> Result<Child> {
        let primary = &cluster.nodes[0];
        let backup = Command::new(primary.bin().join("pg_basebackup"))
            .args(["--format=tar", "--pgdata=-", "--wal-method=none", "--checkpoint=fast"])
            .args(["--dbname", &primary.socket("postgres")])
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        cluster.wait_until(0, "select true from pg_stat_replication where state = 'backup'").await?;
        Ok(backup)
    }

    async fn standby_goes_down_and_returns(test: &str, source: Source) -> Result<()> {
        let mut cluster = with_stopped_standby(test, source).await?;
        let (any, named) = ("a synchronous standby is not", "the synchronous standby walreceiver is not");
        for (names, missing) in [("*", any), ("ANY 1 (*)", any), ("walreceiver", named)] {
            let mut relay = cluster.start_relay().await?;
            cluster.set(0, "synchronous_standby_names", names)?;
            wait_detail(&relay, missing).await?;
            let sql = cluster.sql(0).await?;
            let mut commit = pin!(sql.query_one(EVENT, &[&"{}"]));
            let waiting = async {
                cluster.wait_until(0, WAITING).await?;
                observe_for(Duration::from_secs(2)).await;
                anyhow::Ok(())
            };
            tokio::select! {
                result = &mut commit => bail!("{names}: the commit has ended without the standby: {result:?}"),
                result = waiting => result?,
            }

            relay.kill().await?;
            let backup = start_endless_backup(&cluster).await?;
            let status = cluster.program().output(&["status"]).await?;
            ensure!(status.stdout.contains(missing), "{names}: {status}");
            let doctor = cluster.program().output(&["doctor"]).await?;
            ensure!(doctor.code == Some(1), "{names}: {doctor}");
            cluster.expect_finding("PR-049", missing).await?;
            drop(backup);
            let mut relay = cluster.program().run()?;
            wait_detail(&relay, missing).await?;

            cluster.nodes[1].start_again().await?;
            let id: String = timeout(LIMIT, commit).await??.get(0);
            cluster.env.wait_message(&id).await?;
            expect_commits(&cluster, &mut relay).await.context(names)?;
            ensure!(relay.terminate(LIMIT).await?.success(), "{names}: {}", relay.log_text());
            cluster.set(0, "synchronous_standby_names", "")?;
            cluster.nodes[1].stop(Stop::Fast).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_session_is_left_waiting_for_a_missing_standby() -> Result<()> {
        for source in [Source::Wal, Source::Polling] {
            let mut cluster = with_stopped_standby("left_waiting", source).await?;
            cluster.env.set("limits.drain_timeout_ms", "2000");
            if source == Source::Wal {
                cluster.env.set("canary.every_s", "1");
            }
            let mut relay = cluster.start_relay().await?;
            cluster.set(0, "synchronous_standby_names", "absent")?;
            wait_detail(&relay, "the synchronous standby absent is not").await?;
            // This event has to be quarantined.
            cluster.env.execute("set synchronous_commit = local").await?;
            cluster.env.sql.query_one(EVENT, &[&r#"{"CC": 1}"#]).await?;
            next_waiter(&cluster, &relay).await?;
            relay.terminate(LIMIT).await?;
            cluster.wait_until(0, NO_SESSIONS).await.with_context(|| relay.log_text())?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missing_standby_is_named_while_streaming() -> Result<()> {
        standby_goes_down_and_returns("synchronous_wal", Source::Wal).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missing_standby_is_named_while_polling() -> Result<()> {
        standby_goes_down_and_returns("synchronous_polling", Source::Polling).await
    }
}
