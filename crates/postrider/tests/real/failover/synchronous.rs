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

async fn wait_detail(relay: &Relay, text: &str) -> Result<()> {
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
    async fn a_missing_standby_is_named_while_streaming() -> Result<()> {
        standby_goes_down_and_returns("synchronous_wal", Source::Wal).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missing_standby_is_named_while_polling() -> Result<()> {
        standby_goes_down_and_returns("synchronous_polling", Source::Polling).await
    }
}
