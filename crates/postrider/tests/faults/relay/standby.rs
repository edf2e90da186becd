//! Two relays on one slot.

use std::time::Instant;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use testenv::eventually;

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario, survives};

/// Starts a second relay and waits until it is on standby.
async fn start_standby(scenario: &mut Scenario) -> Result<()> {
    scenario.relays.push(scenario.program.run()?);
    scenario.relay().wait_reason("standby", LIMIT).await?;
    let page = scenario.relay().get("/readyz?standby=ok").await?;
    ensure!(page.status == 200, "expected 200 from a standby: {page:?}");
    Ok(())
}

#[tokio::test]
async fn a_standby_takes_over() -> Result<()> {
    survives("standby", Options::default(), async |scenario| {
        start_standby(scenario).await?;
        let [active, standby] = &mut scenario.relays[..] else { unreachable!("there are two") };
        active.kill().await?;
        let killed = Instant::now();
        standby.wait_ready(LIMIT).await?;
        println!("taken over after {:.2?}", killed.elapsed());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn frozen_relay_becomes_standby_when_it_resumes() -> Result<()> {
    let options = Options { session: vec!["wal_sender_timeout=4s"], ..Options::default() }.short_lease();
    survives("frozen relay", options, async |scenario| {
        start_standby(scenario).await?;
        let [frozen, standby] = &mut scenario.relays[..] else { unreachable!("there are two") };
        frozen.signal(Signal::SIGSTOP)?;
        standby.wait_ready(LIMIT).await?;
        // Both relays publish for a moment, and each keeps the order.
        frozen.signal(Signal::SIGCONT)?;
        frozen.wait_reason("standby", LIMIT).await
    })
    .await
}

/// The frozen relay's open transaction holds a lock that its successor needs.
#[tokio::test]
async fn relay_frozen_in_a_quarantine_transaction_does_not_block_failover() -> Result<()> {
    let options = Options { session: vec!["wal_sender_timeout=4s"], keys: "order.#", ..Options::default() };
    let options = options.short_lease().set("retry.attempts", "1");
    run_scenario("frozen while storing", options, async |scenario| {
        scenario.start_under_load().await?;
        start_standby(scenario).await?;
        let (lock, sql) = (scenario.env.sql().await?, scenario.env.sql().await?);
        lock.batch_execute("begin; lock table postrider.quarantine in share mode").await?;
        let event = scenario
            .write_event(&TestEvent { routing_key: Some("nowhere"), ..TestEvent::new("a", 1) })
            .await?;
        let session = async |what: &str, condition: &str| {
            let pid = format!(
                "select pid from pg_stat_activity
                 where datname = current_database() and query like '%quarantine%' and {condition}"
            );
            let found = async || Ok(sql.query_opt(&pid, &[]).await?.map(|row| row.get::<_, i32>(0)));
            eventually(what, LIMIT, found).await
        };
        let storing = session("an insert that waits", "wait_event_type = 'Lock'").await?;
        scenario.relays[0].signal(Signal::SIGSTOP)?;
        scenario.env.add_fault_marker().await?;
        lock.batch_execute("commit").await?;
        let frozen = session("its transaction to become idle", "state = 'idle in transaction'").await?;
        ensure!(frozen == storing, "expected the same session: {frozen}, and not {storing}");
        scenario.relay().wait_ready(LIMIT).await?;
        // The server has ended the session of a relay that is still frozen.
        let sessions =
            sql.query_one("select count(*) from pg_stat_activity where pid = $1", &[&frozen]).await?;
        ensure!(sessions.get::<_, i64>(0) == 0, "the frozen session is still there");
        scenario.wait_parked(&event).await?;
        scenario.relays[0].signal(Signal::SIGCONT)?;
        scenario.relays[0].wait_reason("standby", LIMIT).await?;
        scenario.verify_with_quarantined(&[&event]).await.map(drop)
    })
    .await
}
