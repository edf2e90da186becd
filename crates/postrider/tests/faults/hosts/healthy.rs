//! A relay keeps its sessions while it is only slow, and while no other relay could do better.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::network::Host;
use testenv::writer::Backlog;
use testenv::{LIMIT, PostgresOptions};
use tokio::time::sleep;

use super::site::{Mode, Shared, Site, all, in_network};

/// Three times the server's timeouts, and longer than a handover takes.
const WAIT: Duration = Duration::from_secs(45);

/// Fails if the server has ended a session, or the first relay has given one up.
fn expect_no_session_ended(site: &Site) -> Result<()> {
    let logs = site.postgres.log() + &site.relays[0].log_text();
    for text in ["terminating", "Connection timed out", "lost the connection to Postgres", "handing over"] {
        ensure!(!logs.contains(text), "a log contains {text:?}");
    }
    Ok(())
}

/// More than the relay's buffer and the sockets hold.
async fn write_large_backlog(site: &mut Site) -> Result<()> {
    site.set("limits.in_flight_events", "16");
    site.env.write_backlog(&Backlog { transactions: 300, payload_bytes: 100_000, ..Backlog::default() }).await
}

async fn lone_relay_under_back_pressure(site: &mut Site) -> Result<()> {
    write_large_backlog(site).await?;
    site.hosts[0].cut_path(site.broker_port)?;
    site.start_relay()?;
    site.session_waiting_for("WalSenderWriteData").await?;
    sleep(WAIT).await;
    site.hosts[0].repair()?;
    site.verify().await?;
    expect_no_session_ended(site)
}

/// The session with the recovery lock is idle during the copy. Then the copied rows meet a full buffer.
async fn slow_recovery(site: &mut Site) -> Result<()> {
    write_large_backlog(site).await?;
    site.hosts[0].cut_path(site.broker_port)?;
    site.start_paused_recovery().await?;
    sleep(WAIT / 2).await;
    site.resume().await?;
    sleep(WAIT / 2).await;
    site.hosts[0].repair()?;
    site.verify_first_copies().await?;
    expect_no_session_ended(site)
}

/// Stopping the walsender keeps it as silent as a far larger transaction would.
async fn large_transaction(site: &mut Site) -> Result<()> {
    site.start_relay()?.wait_ready(LIMIT).await?;
    let walsender = Pid::from_raw(site.env.slot().await?.active_pid.context("find the walsender")?);
    site.sql.batch_execute("create table public.other as select generate_series(1, 600000) as n").await?;
    kill(walsender, Signal::SIGSTOP)?;
    let (written, ()) = tokio::join!(site.write(), sleep(WAIT));
    kill(walsender, Signal::SIGCONT)?;
    written?;
    site.verify().await?;
    expect_no_session_ended(site)
}

/// A command's commit waits for a synchronous standby, and the relay waits for that commit.
async fn missing_synchronous_standby(site: &mut Site) -> Result<()> {
    site.start_relay()?.wait_ready(LIMIT).await?;
    site.verify().await?;
    site.sql.batch_execute("grant postrider_operator to postrider_relay").await?;
    site.postgres.configure(&[("synchronous_standby_names", "absent")])?;
    site.postgres.reload()?;
    site.relays[0].wait_log("synchronous replication is on", LIMIT).await?;
    let mut command = site.hosts[1].program(&site.program).start(&["replay", "--all", "--no-wait"])?;
    sleep(WAIT).await;
    ensure!(command.is_running()?, "the command did not wait: {}", command.log_text());
    site.postgres.configure(&[("synchronous_standby_names", "")])?;
    site.postgres.reload()?;
    ensure!(command.wait_exit(LIMIT).await?.success(), "{}", command.log_text());
    site.verify_first_copies().await?;
    expect_no_session_ended(site)
}

/// Through a pooler, a replay keeps its cursor in an open transaction until the operator has repaired the broker.
async fn waiting_replay(site: &mut Site) -> Result<()> {
    site.set("limits.in_flight_events", "256");
    site.env.write_backlog(&Backlog { transactions: 1, events: 1100, ..Backlog::default() }).await?;
    site.start_relay()?;
    site.verify().await?;
    site.sql.batch_execute("grant postrider_operator to postrider_relay").await?;
    site.hosts[0].cut_path(site.broker_port)?;
    let mut command = site.hosts[1].program(&site.program).start(&["replay", "--all", "--wait", "300"])?;
    sleep(WAIT).await;
    let old = "select from pg_stat_activity where xact_start < now() - interval '20 s'";
    ensure!(!site.sql.query(old, &[]).await?.is_empty(), "no transaction waits: {}", command.log_text());
    site.hosts[0].repair()?;
    ensure!(command.wait_exit(LIMIT).await?.success(), "{}", command.log_text());
    expect_no_session_ended(site)
}

async fn explicit_timeout(site: &mut Site, is_in_url: bool) -> Result<()> {
    if is_in_url {
        let url = Host::url(&site.env.relay_url()) + "?options=-c%20wal_sender_timeout%3D5min";
        site.set("postgres.url", &url);
    } else {
        site.sql.batch_execute("alter role postrider_relay set wal_sender_timeout = '5min'").await?;
    }
    site.start_relay()?.wait_ready(LIMIT).await?;
    site.cut_power().await?;
    sleep(WAIT).await;
    ensure!(site.env.slot().await?.active_pid.is_some(), "the walsender has exited");
    Ok(())
}

async fn slow_sessions_survive(shared: &Shared<'_>) -> Result<()> {
    all(<[_; 7]>::from(tokio::join!(
        shared.case("back-pressure", Mode::Wal, lone_relay_under_back_pressure),
        shared.case("slow recovery", Mode::Wal, slow_recovery),
        shared.case("large transaction", Mode::Wal, large_transaction),
        shared.case("synchronous standby", Mode::Wal, missing_synchronous_standby),
        shared.case("waiting replay", Mode::Pooled, waiting_replay),
        shared.case("timeout in the URL", Mode::Wal, async |site| explicit_timeout(site, true).await),
        shared.case("timeout on the role", Mode::Wal, async |site| explicit_timeout(site, false).await),
    )))
}

/// Applies `trouble` to two relays under load, and checks that the first one stays active.
async fn stays_active(site: &mut Site, trouble: impl AsyncFnOnce(&Site) -> Result<()>) -> Result<()> {
    site.start_both().await?;
    site.deliver().await?;
    site.env.add_fault_marker().await?;
    trouble(site).await?;
    site.verify().await?;
    site.relays[1].wait_reason("standby", LIMIT).await?;
    expect_no_session_ended(site)
}

async fn outage(site: &Site) -> Result<()> {
    site.hosts.iter().try_for_each(|host| host.cut_path(site.broker_port))?;
    sleep(WAIT).await;
    site.hosts[1].repair()?;
    sleep(Duration::from_secs(2)).await;
    site.hosts[0].repair()
}

async fn full_queue(site: &Site) -> Result<()> {
    let scope = &site.env.scope;
    let arguments =
        [("x-max-length", Value::Int(1)), ("x-overflow", Value::Text("reject-publish".to_owned()))];
    let queue =
        Queue::declare(&scope.amqp_url(), &scope.named("full"), QueueKind::Classic, &arguments).await?;
    queue.bind(scope.name(), "#").await?;
    sleep(WAIT).await;
    queue.delete().await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn slow_sessions_survive_on_postgres_14() -> Result<()> {
        in_network(PostgresOptions::version(14)?, slow_sessions_survive).await
    }

    #[tokio::test]
    async fn slow_sessions_survive_on_postgres_18() -> Result<()> {
        in_network(PostgresOptions::version(18)?, slow_sessions_survive).await
    }

    #[tokio::test]
    async fn a_shared_outage_or_a_full_queue_causes_no_handover() -> Result<()> {
        in_network(PostgresOptions::default(), async |shared| {
            all(<[_; 3]>::from(tokio::join!(
                shared.case("outage", Mode::Wal, async |site| stays_active(site, outage).await),
                shared.case("outage", Mode::Pooled, async |site| stays_active(site, outage).await),
                shared.case("full queue", Mode::Wal, async |site| stays_active(site, full_queue).await),
            )))
        })
        .await
    }

    #[tokio::test]
    async fn an_alarm_causes_no_handover() -> Result<()> {
        in_network(PostgresOptions::default(), async |shared| {
            let alarm = async |_: &Site| {
                shared.broker.block().await?;
                sleep(WAIT).await;
                shared.broker.unblock().await
            };
            shared.case("alarm", Mode::Wal, async |site| stays_active(site, alarm).await).await
        })
        .await
    }
}
