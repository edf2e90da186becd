//! An interrupted `postrider parked` costs no delivery. With a delivery limit of 0, any requeue would be a loss.

use std::fs::File;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use postrider_inbox::INBOX_SQL;
use testenv::consumer::{Message, Queue, QueueKind, Value, publish};
use testenv::relay::Program;
use testenv::{LIMIT, Scope, eventually};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::time::timeout;

use super::fixture::test_message;
use crate::support::BINARY;

const IDS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Parks messages that together overflow a pipe.
async fn park(scope: &Scope) -> Result<(Queue, Program)> {
    let (url, name) = (scope.amqp_url(), format!("{}.parked", scope.name()));
    let queue =
        Queue::declare(&url, &name, QueueKind::Quorum, &[("x-delivery-limit", Value::Int(0))]).await?;
    let messages = IDS.map(|id| Message { body: vec![b'x'; 40_000], ..test_message(id) });
    publish(&url, "", &name, messages.into()).await?;
    Ok((queue, Program::new(BINARY).set("rabbitmq.url", url)))
}

async fn expect_ids(queue: &Queue, ids: &[&str]) -> Result<()> {
    let mut found = Vec::new();
    while let Some(message) = queue.take().await? {
        found.push(message.message_id().to_owned());
    }
    ensure!(found == ids, "{found:?}");
    Ok(())
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn interrupted_output_loses_nothing() -> Result<()> {
        testenv::lack::require_linux("/dev/full")?;
        let scope = Scope::shared("parked output").await?;
        let (queue, program) = park(&scope).await?;
        let mut show =
            Command::from(program.command(&["parked", "show", "--payload", "--queue", queue.name()]));
        for (signal, code) in
            [(Some(Signal::SIGKILL), None), (Some(Signal::SIGINT), Some(130)), (None, Some(0))]
        {
            let mut child = show.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
            timeout(LIMIT, child.stdout.as_mut().context("open the pipe")?.read_u8()).await??;
            match signal {
                Some(signal) => {
                    kill(Pid::from_raw(child.id().context("find the pid")?.cast_signed()), signal)?;
                }
                None => child.stdout = None,
            }
            assert_eq!(timeout(LIMIT, child.wait()).await??.code(), code, "{signal:?}");
        }

        let discard = ["parked", "discard", "--id", "a", "--unmarked", "--yes", "--queue", queue.name()];
        let full_disk = File::options().write(true).open("/dev/full")?;
        let child =
            Command::from(program.command(&discard)).stdout(full_disk).stderr(Stdio::piped()).spawn()?;
        let output = child.wait_with_output().await?;
        assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stderr));
        expect_ids(&queue, &IDS[1..]).await
    }

    #[tokio::test]
    async fn a_signal_or_a_database_failure_during_retry_loses_nothing() -> Result<()> {
        let scope = Scope::shared("parked signal").await?;
        let (queue, program) = park(&scope).await?;
        let program = program.set("postgres.url", scope.admin_url());
        let work = Queue::declare(queue.url(), &scope.named("work"), QueueKind::Classic, &[]).await?;
        let sql = scope.connect().await?;
        sql.batch_execute(INBOX_SQL).await?;
        let waiting = "from pg_locks where relation = 'postrider.inbox'::regclass and not granted
            and database = (select oid from pg_database where datname = current_database())";
        for signal in [Some(Signal::SIGINT), Some(Signal::SIGTERM), Some(Signal::SIGHUP), None] {
            // The lock stops the command at its first message, while it holds all of them.
            sql.batch_execute("begin; lock postrider.inbox").await?;
            let mut retry = program.start(&[
                "parked",
                "retry",
                "--all",
                "--queue",
                queue.name(),
                "--to-queue",
                work.name(),
            ])?;
            eventually("the inbox check", LIMIT, async || {
                Ok(sql.query_opt(&format!("select {waiting}"), &[]).await?)
            })
            .await?;
            if let Some(signal) = signal {
                retry.signal(signal)?;
                retry.wait_log("putting the messages back", LIMIT).await?;
            } else {
                sql.batch_execute(&format!("select pg_terminate_backend(pid, 60000) {waiting}")).await?;
            }
            sql.batch_execute("commit").await?;
            assert_eq!(retry.wait_exit(LIMIT).await?.code(), Some(if signal.is_some() { 130 } else { 1 }));
        }
        expect_ids(&work, &IDS[..3]).await?;
        expect_ids(&queue, &IDS[3..]).await
    }
}
