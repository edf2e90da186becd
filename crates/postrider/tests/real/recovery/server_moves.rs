//! When a database moves to another server without its slot, the relay stops instead of skipping events.

use anyhow::{Context as _, Result, ensure};
use testenv::{Postgres, PostgresOptions, Scope, Stop, eventually};
use tokio::process::Command;

use crate::support::{LIMIT, TestEnv, expect};

fn options() -> PostgresOptions {
    PostgresOptions { fsync: false, ..PostgresOptions::default() }
}

/// Delivers three events, stops the relay, and returns the ids of three more.
async fn write_undelivered_events(env: &TestEnv) -> Result<[String; 3]> {
    let mut relay = env.start_relay().await?;
    for _ in 0..3 {
        let id = env.write_event().await?;
        env.wait_message(&id).await?;
    }
    relay.expect_drain().await?;
    Ok([env.write_event().await?, env.write_event().await?, env.write_event().await?])
}

/// Checks that the relay refuses to start until `recover` has sent the missing events.
async fn expect_recovery(env: &TestEnv, refusal: &str, missing: &[String]) -> Result<()> {
    let (_, stderr) = expect(&env.program, "run", 1).await?;
    ensure!(stderr.contains(refusal), "{stderr}");
    expect(&env.admin, "recover", 0).await?;
    env.wait_messages(missing).await?;
    env.expect_delivery().await
}

#[tokio::test]
async fn a_promoted_standby_without_the_slot_stops_the_relay() -> Result<()> {
    let mut server = Postgres::start(options()).await?;
    let mut env = TestEnv::on_server(&server, "promoted").await?;
    env.set("recover.auto", "false");
    let missing = write_undelivered_events(&env).await?;
    server.stop(Stop::Fast).await?;
    // Simulate a physical standby, which has all the data but no replication slots.
    let data = server.socket_folder().join("data");
    for slot in std::fs::read_dir(data.join("pg_replslot"))? {
        std::fs::remove_dir_all(slot?.path())?;
    }
    std::fs::write(data.join("standby.signal"), "")?;
    server.start_again().await?;
    env.sql = env.scope.connect().await?;
    env.execute("select pg_promote()").await?;
    eventually("the server to take writes", LIMIT, async || {
        Ok((env.text("select pg_is_in_recovery()::text").await? == "false").then_some(()))
    })
    .await?;
    expect_recovery(&env, "does not exist", &missing).await
}

#[tokio::test]
async fn restored_dump_stops_the_relay() -> Result<()> {
    let original = Postgres::start(options()).await?;
    let env = TestEnv::on_server(&original, "dumped").await?;
    let missing = write_undelivered_events(&env).await?;
    let server = Postgres::start(options()).await?;
    let mut copy = TestEnv::on_server(&server, "restored").await?;
    copy.execute("select pg_drop_replication_slot(slot_name) from pg_replication_slots").await?;
    let scope = Scope::create(copy.scope.addresses().clone(), "copy").await?;
    for (program, url, arguments) in [
        ("pg_dump", env.scope.admin_url(), &["--no-owner", "--file"][..]),
        ("psql", scope.admin_url(), &["--no-psqlrc", "--quiet", "--set", "ON_ERROR_STOP=1", "--file"]),
    ] {
        let dump = server.socket_folder().join("dump.sql");
        let mut command = Command::new(server.bin().join(program));
        command.arg("--dbname").arg(url).args(arguments).arg(&dump).kill_on_drop(true);
        let done = tokio::time::timeout(LIMIT, command.output()).await.context("wait for the dump")??;
        ensure!(done.status.success(), "{program}: {}", String::from_utf8_lossy(&done.stderr));
    }
    // Use the original slot and publication names on the new server.
    copy.admin = env.admin.clone().set("postgres.url", scope.admin_url());
    let url = scope.postgres_url("postrider_relay", "relay-secret");
    copy.program = env.program.clone().set("postgres.url", url);
    copy.sql = scope.connect().await?;
    copy.queue = env.queue.clone();
    expect(&copy.program, "run", 1).await?;
    let by_hand = format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", env.name());
    copy.execute(&by_hand).await?;
    expect_recovery(&copy, "was recorded on another cluster", &missing).await
}
