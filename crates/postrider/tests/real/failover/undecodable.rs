//! WAL that the server cannot decode, or decodes to nothing.

use anyhow::Result;
use testenv::{LIMIT, PostgresOptions, Stop};

use super::cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn events_of_a_primary_with_a_low_wal_level_are_recovered_after_switching_back() -> Result<()> {
    let mut cluster = Cluster::with_standby("low_wal_level", PostgresOptions::default()).await?;
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    cluster.kill_relay(&mut relay).await?;
    cluster.nodes[1].configure(&[("wal_level", "replica")])?;
    cluster.nodes[1].restart(Stop::Fast).await?;
    cluster.expect_finding("PR-052", "wal_level is too low on the standby").await?;

    cluster.fail_over(1, Stop::Fast).await?;
    cluster.start_as_standby(0).await?;
    cluster.write().await?;
    cluster.fail_over(0, Stop::Fast).await?;
    let relay = cluster.program().run()?;
    relay.wait_log("recovering automatically", LIMIT).await?;
    cluster.deliver(&relay).await?;
    assert!(!relay.log_text().contains("skips no event"), "{}", relay.log_text());
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_doctor_and_recover_name_the_way_past_an_internal_error() -> Result<()> {
    const DROP: &str = "postrider slot drop --yes";
    let cluster = Cluster::single("internal_error", PostgresOptions::default()).await?;
    // Decoding uses the catalog of the row's time, in which the column's output function does not exist.
    let set_output = |function| format!("update pg_type set typoutput = {function} where typname = 'mood'");
    cluster
        .execute("create type mood as enum ('ok'); alter table postrider.outbox add mood mood default 'ok'")
        .await?;
    cluster.execute(&set_output("4000000000::oid")).await?;
    cluster.write().await?;
    cluster.execute(&set_output("'enum_out'::regproc")).await?;

    let mut relay = cluster.program().run()?;
    relay.wait_log(DROP, LIMIT).await?;
    cluster.kill_relay(&mut relay).await?;
    let admin = cluster.admin();
    for command in ["doctor", "recover"] {
        let output = admin.output(&[command]).await?;
        assert!(output.code == Some(1) && output.to_string().contains(DROP), "{command}: {output}");
    }
    admin.expect(&["slot", "drop", "--yes"]).await?;
    admin.expect(&["recover"]).await?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    cluster.verify_recovered().await.map(drop)
}
