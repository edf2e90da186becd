//! The relay reports a stream or a slot that does not advance, and standby settings that affect it.

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use testenv::relay::Program;
use testenv::{LIMIT, PostgresOptions, Source, Stop};

use super::cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_standbys_that_would_fail_a_promotion() -> Result<()> {
    let options = PostgresOptions { fsync: false, ..PostgresOptions::default() };
    let mut cluster = Cluster::with_standby_for(Source::Wal, "weak_standby", options).await?;
    cluster.copy_slot(1).await?;
    for _ in 0..6 {
        cluster.execute("select pg_logical_emit_message(false, '', ''); select pg_switch_wal()").await?;
    }
    cluster.admin().expect(&["slot", "advance", "--to", "end", "--yes"]).await?;
    cluster.expect_finding("PR-052", "is far behind on the standby").await?;

    cluster.set(1, "primary_slot_name", "")?;
    cluster.wait_until(0, "select not bool_or(active) from pg_replication_slots").await?;
    cluster.execute("select pg_drop_replication_slot('node1')").await?;
    cluster.wait_until(0, "select count(*) = 1 from pg_stat_replication").await?;
    cluster.expect_finding("PR-047", "may be ahead of the standbys").await?;

    cluster.set(0, "synchronous_commit", "local")?;
    cluster.set(0, "synchronous_standby_names", "*")?;
    cluster.wait_until(0, "select current_setting('synchronous_standby_names') = '*'").await?;
    cluster.expect_finding("PR-047", "synchronous_commit is local or off").await
}

async fn wait_stalled(relay: &testenv::relay::Relay, cause: &str) -> Result<()> {
    testenv::eventually(cause, LIMIT, async || {
        let status = relay.status().await?;
        let names_cause = status["detail"].as_str().is_some_and(|detail| detail.contains(cause));
        Ok((status["reason"] == "stalled" && names_cause).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_walsender_makes_the_relay_not_ready() -> Result<()> {
    let mut cluster = Cluster::single("frozen_walsender", PostgresOptions::default()).await?;
    cluster.env.set("http.stalled_after_ms", "1000");
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    let walsender = Pid::from_raw(cluster.env.slot().await?.active_pid.context("the slot is active")?);
    kill(walsender, Signal::SIGSTOP)?;
    let stalled = async {
        cluster.write().await?;
        relay.wait_log("the replication stream has not advanced", LIMIT).await?;
        relay.wait_reason("stalled", LIMIT).await
    }
    .await;
    kill(walsender, Signal::SIGCONT)?;
    stalled?;
    relay.wait_ready(LIMIT).await?;
    cluster.verify(cluster.deliver(&relay).await?).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_that_cannot_be_stored_makes_the_relay_not_ready() -> Result<()> {
    let mut cluster = Cluster::single("relay_row", PostgresOptions::default()).await?;
    cluster.env.set("http.stalled_after_ms", "1000");
    let mut relay = cluster.start_relay().await?;
    let sql = cluster.sql(0).await?;
    // Each position is a new row, so a row lock would miss the one that is being stored.
    for (fault, cause, repair) in [
        ("begin; lock postrider.acknowledgement in exclusive mode", "store the slot's position", "rollback"),
        (
            "alter table postrider.acknowledgement add constraint frozen check (false) not valid",
            "violates check constraint",
            "alter table postrider.acknowledgement drop constraint frozen",
        ),
    ] {
        sql.batch_execute(fault).await?;
        cluster.write().await?;
        wait_stalled(&relay, cause).await.with_context(|| relay.log_text())?;
        sql.batch_execute(repair).await?;
        relay.wait_ready(LIMIT).await?;
    }
    cluster.verify(cluster.deliver(&relay).await?).await.map(drop)
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unavailable_synchronized_standby_is_reported_as_the_cause_of_a_stall() -> Result<()> {
        let mut cluster = Cluster::with_standby("standby_down", PostgresOptions::version(18)?).await?;
        cluster.copy_slot(1).await?;
        cluster.env.set("http.stalled_after_ms", "1000");
        cluster.set(0, "synchronized_standby_slots", "node1")?;
        let mut relay = cluster.start_relay().await?;
        cluster.deliver(&relay).await?;

        // The relay is not ready even before the next commit.
        cluster.nodes[1].stop(Stop::Fast).await?;
        wait_stalled(&relay, "node1 in synchronized_standby_slots is inactive").await?;
        cluster.expect_finding("PR-049", "node1 in synchronized_standby_slots is inactive").await?;
        cluster.write().await?;
        cluster.nodes[1].configure(&[("synchronized_standby_slots", "node1")])?;
        cluster.nodes[1].start_again().await?;
        relay.wait_ready(LIMIT).await?;

        // The promoted standby has inherited the setting, but has no such slot.
        cluster.fail_over(1, Stop::Immediate).await?;
        cluster.write().await?;
        wait_stalled(&relay, "node1 in synchronized_standby_slots does not exist").await?;
        cluster.set(1, "synchronized_standby_slots", "")?;
        cluster.deliver(&relay).await?;
        relay.wait_ready(LIMIT).await?;
        cluster.verify(0.into()).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_fixes_about_standbys_do_not_stop_delivery() -> Result<()> {
        let options = PostgresOptions::version(18)?;
        let mut cluster = Cluster::with_standby_for(Source::Wal, "pasted_fixes", options).await?;
        cluster.copy_slot(1).await?;
        cluster.execute("select pg_create_physical_replication_slot('unused')").await?;
        cluster.execute("select pg_create_physical_replication_slot('inactive', true)").await?;
        cluster.execute("select pg_create_physical_replication_slot('backup', true)").await?;
        let mut backup = tokio::process::Command::from(cluster.nodes[0].program("pg_receivewal"));
        backup.args([
            "--no-loop",
            "--slot=backup",
            "--directory=.",
            "--dbname",
            &cluster.nodes[0].socket("postgres"),
        ]);
        let _backup = backup.kill_on_drop(true).spawn()?;
        let are_connected = "select count(*) = 2 from pg_stat_replication where state = 'streaming'
            and (replay_lsn is not null or application_name = 'pg_receivewal')";
        cluster.wait_until(0, are_connected).await?;
        let relay = cluster.start_relay().await?;
        let printed = cluster.admin().output(&["doctor", "--json"]).await?.stdout;
        let findings: Vec<Value> = serde_json::from_str(&printed)?;
        let is_about_standbys = |finding: &&Value| {
            matches!(finding["number"].as_str(), Some("PR-047" | "PR-048" | "PR-049" | "PR-052"))
        };
        let fixes =
            findings.iter().filter(is_about_standbys).filter_map(|finding| finding["cure"].as_array());
        for fix in fixes.flatten().filter_map(Value::as_str) {
            cluster.execute(fix).await.with_context(|| format!("run {fix}"))?;
            cluster.deliver(&relay).await.with_context(|| format!("deliver after {fix}"))?;
        }
        cluster.wait_until(0, "select current_setting('synchronized_standby_slots') = 'node1'").await?;
        cluster.verify(cluster.deliver(&relay).await?).await.map(drop)
    }

    /// Waits until the findings about a failover are `expected`, and returns their fixes.
    async fn wait_findings(program: &Program, expected: &[&str]) -> Result<String> {
        let mut found: Vec<Value> = Vec::new();
        let waited = testenv::eventually(format!("the findings {expected:?}"), LIMIT, async || {
            found = serde_json::from_str(&program.output(&["doctor", "--json"]).await?.stdout)?;
            found
                .retain(|finding| matches!(finding["number"].as_str(), Some("PR-047" | "PR-048" | "PR-052")));
            Ok(found.iter().map(|finding| &finding["number"]).eq(expected).then_some(()))
        });
        waited.await.with_context(|| format!("{found:#?}"))?;
        Ok(found.iter().map(|finding| finding["cure"].to_string()).collect())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_leaves_the_flag_off_a_slot_that_a_cluster_manager_copies() -> Result<()> {
        let mut cluster =
            Cluster::with_standby_for(Source::Wal, "copied_slot", PostgresOptions::version(18)?).await?;
        let without_flag = |program: &Program| program.clone().set("recover.failover", "false");
        let (one_host, admin) = (without_flag(&cluster.env.program), without_flag(&cluster.env.admin));
        let all_hosts = without_flag(&cluster.program());
        let fixes = wait_findings(&all_hosts, &["PR-047", "PR-048", "PR-052"]).await?;
        ensure!(fixes.contains("(FAILOVER false)") && !fixes.contains("alter system"), "{fixes}");

        // The setting alone silences nothing while the standby has no copy.
        admin.expect(&["slot", "drop", "--yes"]).await?;
        for command in ["doctor", "status", "run"] {
            let printed = one_host.clone().set("recover.auto", "false").output(&[command]).await?.to_string();
            ensure!(printed.contains("postrider recover"), "{printed}");
        }
        admin.expect(&["slot", "create"]).await?;
        wait_findings(&one_host, &["PR-047", "PR-052"]).await?;

        // `synchronized_standby_slots` does not apply to this slot, and `sync_replication_slots` leaves its copy alone.
        cluster.set(0, "synchronized_standby_slots", "node1")?;
        cluster.set(1, "sync_replication_slots", "on")?;
        cluster.copy_slot(1).await?;
        for (program, expected) in [
            (&one_host, &["PR-047"][..]),
            (&all_hosts, &["PR-047"]),
            (&cluster.program(), &["PR-047", "PR-048"]),
        ] {
            let fixes = wait_findings(program, expected).await?;
            ensure!(!fixes.contains("FAILOVER") && !fixes.contains("alter system"), "{fixes}");
        }
        Ok(())
    }
}
