//! A deadline must not end a commit's wait for a synchronous standby.
//!
//! Cancelling or terminating that wait makes the commit visible. The next claim is then a duplicate, and the message is
//! acknowledged although a failover can still lose its effect.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use testenv::{Addresses, Postgres, PostgresOptions};
use tokio::time::sleep;

use crate::env::{ORDERED, TestEnv, message, shared_scope};
use crate::loops::{Consumer, Loop, Subject};
use crate::modes::{Mode, Variant};

/// Longer than a deadline, plus the 20 seconds after which a session without heartbeats is taken for frozen.
const OUTAGE: Duration = Duration::from_secs(40);

/// Only the handler's transaction waits for the standby, so heartbeats keep running and could wrongly end it.
const HANDLER_WAITS: &str = "
    create function wait_for_standby() returns trigger language plpgsql as
        $$ begin set local synchronous_commit = on; return null; end $$;
    create trigger wait_for_standby after insert on handled execute function wait_for_standby()";

#[tokio::test]
async fn a_commit_keeps_waiting_for_its_standby() -> Result<()> {
    let mode = Mode { defers: true, ..Mode::SINGLE };
    let mut subjects: Vec<_> = Loop::selected()?.into_iter().map(|kind| Subject { kind, mode }).collect();
    subjects.push(Subject { kind: Loop::Rust, mode: Mode { variant: Variant::Sqlx, ..mode } });

    let mut options = PostgresOptions::for_sharing();
    options.settings.push(("synchronous_commit".to_owned(), "local".to_owned()));
    let primary = Postgres::start(options).await?;
    let servers =
        Addresses { postgres_port: primary.port(), ..shared_scope("broker").await?.addresses().clone() };
    let admin = primary.connect("postgres").await?;
    let require_standby = async |name: &str| {
        admin.batch_execute(&format!("alter system set synchronous_standby_names = '{name}'")).await?;
        admin.batch_execute("select pg_reload_conf()").await
    };
    require_standby("absent").await?;

    let runs = try_join_all(subjects.iter().map(async |&subject| {
        start_commit(subject, servers.clone()).await.with_context(|| format!("{subject:?}"))
    }))
    .await?;
    sleep(OUTAGE).await;
    let mut hasty = Vec::new();
    for (subject, (env, _)) in subjects.iter().zip(&runs) {
        if env.number("select count(*) from handled").await? > 0 {
            hasty.push(subject);
        }
    }
    ensure!(hasty.is_empty(), "these loops have ended the wait: {hasty:?}");

    require_standby("").await?;
    for (env, consumer) in &runs {
        env.send([message("E-2")]).await?;
        env.wait_handled(2).await?;
        assert_eq!(env.text("select string_agg(id, ' ' order by position) from handled").await?, "E-1 E-2");
        consumer.wait_status("ready").await?;
    }
    Ok(())
}

/// Returns when the commit of `E-1` is waiting for the standby.
async fn start_commit(subject: Subject, servers: Addresses) -> Result<(TestEnv, Consumer)> {
    let env = TestEnv::at(servers, ORDERED).await?;
    env.execute(HANDLER_WAITS).await?;
    let timeout = Some(Duration::from_secs(3));
    let consumer = subject.start_with(&env, |settings| settings.statement_timeout = timeout).await?;
    env.send([message("E-1")]).await?;
    env.wait_until("select count(*) > 0 from pg_stat_activity where datname = current_database() and wait_event = 'SyncRep'").await?;
    Ok((env, consumer))
}
