//! Idle connections behind a gateway that forgets them.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use testenv::link::Link;
use testenv::link::frame::Protocol;
use testenv::{Scope, Source, eventually};

use crate::support::{BINARY, LIMIT, TestEnv, observe_for};

/// The remote port of each established TCP socket of a process, and the seconds until its next keepalive probe.
fn keepalive_timers(pid: u32) -> Result<Vec<(u16, Option<u64>)>> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?;
    let sockets: Vec<_> = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok()).collect();
    let mut timers = Vec::new();
    for line in fs::read_to_string(format!("/proc/{pid}/net/tcp"))?.lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (remote, state, timer, inode) = (fields[2], fields[3], fields[5], fields[9]);
        if state == "01" && sockets.contains(&format!("socket:[{inode}]").into()) {
            let ticks = timer.strip_prefix("02:").map(|ticks| u64::from_str_radix(ticks, 16)).transpose()?;
            timers.push((u16::from_str_radix(&remote[9..], 16)?, ticks.map(|ticks| ticks / 100)));
        }
    }
    Ok(timers)
}

#[tokio::test]
async fn every_socket_has_keepalives_and_libpq_parameters_apply_to_postgres() -> Result<()> {
    testenv::lack::require_linux("/proc")?;
    let mut env = TestEnv::new("keepalive").await?;
    env.set("postgres.url", &format!("{}?keepalives_idle=4000", env.relay_url()));
    let mut relay = env.start_relay().await?;
    let postgres = env.scope.addresses().postgres_port;
    // A socket shows its retransmission timer instead while it has unacknowledged data.
    let timers = eventually("a keepalive timer on every socket", LIMIT, async || {
        let timers = keepalive_timers(relay.pid())?.into_iter();
        Ok(timers.map(|(port, timer)| Some((port, timer?))).collect::<Option<Vec<_>>>())
    });
    let (database, broker): (Vec<_>, Vec<_>) =
        timers.await?.into_iter().partition(|timer| timer.0 == postgres);
    assert!(
        database.len() >= 3 && database.iter().all(|timer| (3000..=4000).contains(&timer.1)),
        "{database:?}"
    );
    assert!(!broker.is_empty() && broker.iter().all(|timer| timer.1 <= 15), "{broker:?}");
    relay.expect_drain().await
}

/// The proxy's own kernel answers keepalive probes, so this is the case that they cannot prevent.
#[tokio::test]
async fn a_forgotten_polling_connection_is_replaced_long_before_its_query_times_out() -> Result<()> {
    let scope = Scope::shared("forgotten").await?;
    let mut env =
        TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, Source::Polling).await?).await?;
    let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    env.set("postgres.url", &link.through(&env.relay_url()));
    let mut relay = env.start_relay().await?;
    observe_for(Duration::from_secs(2)).await;
    link.forget_idle(Duration::from_millis(1500));

    let id = env.write_event().await?;
    let delivery = env.queue.wait_take(Duration::from_secs(60)).await.with_context(|| relay.log_text())?;
    assert_eq!(delivery.message_id(), id);
    relay.wait_log("read the captured events: no answer within 5 s", LIMIT).await?;
    relay.expect_drain().await
}
