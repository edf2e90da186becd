//! A required synchronous standby is away, so commits wait for it.
//!
//! A deadline must not end that wait. Cancelling or terminating it makes the commit visible. The next claim is then a
//! duplicate, and the message is acknowledged although a failover can still lose its effect. Closing the connection does
//! not end the wait, so a loop that abandons its commits uses up the server's sessions.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use testenv::{Addresses, Postgres, PostgresOptions};
use tokio::time::{Instant, sleep};

use crate::env::{TestEnv, alone, shared_servers};
use crate::loops::{Consumer, DEADLINE, Loop, SHORT_TIMEOUT, Subject};
use crate::modes::{Mode, Variant};

const WORKERS: u32 = 2;

/// Which of the consumer's commits wait for the standby.
#[derive(Clone, Copy, Debug)]
enum Waiting {
    /// The library's own commits go on.
    Handlers,
    /// Two processes run, so that one can wait for the other's locks.
    All,
}

impl Waiting {
    fn setup(self) -> &'static str {
        match self {
            Self::Handlers => {
                "create function wait_for_standby() returns trigger language plpgsql as
                     $$ begin set local synchronous_commit = on; return null; end $$;
                 create trigger wait_for_standby after insert on handled execute function wait_for_standby()"
            }
            Self::All => "alter role ROLE set synchronous_commit = on",
        }
    }

    fn processes(self) -> u32 {
        match self {
            Self::Handlers => 1,
            Self::All => 2,
        }
    }
}

/// The outage is longer than the server's timeouts, and than the time after which a loop gives up its messages.
#[tokio::test]
async fn commits_keep_waiting_for_their_standby_in_few_sessions() -> Result<()> {
    check(Duration::from_secs(22)).await
}

#[tokio::test]
async fn sessions_stay_bounded_for_minutes() -> Result<()> {
    check(Duration::from_secs(180)).await
}

async fn check(outage: Duration) -> Result<()> {
    let mode = Mode { workers: WORKERS as usize, prefetch: 4, ..Mode::SINGLE };
    let mut subjects: Vec<_> = Loop::selected()?.into_iter().map(|kind| Subject { kind, mode }).collect();
    if subjects.iter().any(|subject| subject.kind == Loop::Rust) {
        subjects.push(Subject { kind: Loop::Rust, mode: Mode { variant: Variant::Sqlx, ..mode } });
    }
    try_join_all(subjects.iter().map(|subject| subject.build())).await?;

    let mut options = PostgresOptions::for_sharing();
    options.settings.push(("synchronous_commit".to_owned(), "local".to_owned()));
    options.settings.push(("max_connections".to_owned(), "500".to_owned()));
    let primary = Postgres::start(options).await?;
    let servers = Addresses { postgres_port: primary.port(), ..shared_servers().await? };
    let admin = primary.connect("postgres").await?;
    let require_standby = async |name: &str| {
        admin.batch_execute(&format!("alter system set synchronous_standby_names = '{name}'")).await?;
        admin.batch_execute("select pg_reload_conf()").await
    };
    require_standby("absent").await?;

    let cases = subjects.iter().flat_map(|&subject| [(subject, Waiting::Handlers), (subject, Waiting::All)]);
    let runs = try_join_all(cases.map(async |(subject, waiting)| {
        let run = Run::start(subject, waiting, servers.clone()).await;
        run.with_context(|| format!("{subject:?} {waiting:?}"))
    }))
    .await?;
    expect_success(&runs, join_all(runs.iter().map(|run| run.watch(outage))).await)?;
    require_standby("").await?;
    expect_success(&runs, join_all(runs.iter().map(Run::finish)).await)
}

/// Names every run that has failed.
fn expect_success(runs: &[Run], results: Vec<Result<()>>) -> Result<()> {
    let failures: Vec<_> = runs
        .iter()
        .zip(results)
        .filter_map(|(run, result)| Some(format!("{:?} {:?}: {:#}", run.subject, run.waiting, result.err()?)))
        .collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

struct Run {
    processes: Vec<Consumer>,
    env: TestEnv,
    subject: Subject,
    waiting: Waiting,
}

impl Run {
    /// More than the processes prefetch, so that a loop that abandons a commit always finds further work.
    const MESSAGES: u32 = 12;

    /// Returns when a commit is waiting for the standby.
    async fn start(subject: Subject, waiting: Waiting, servers: Addresses) -> Result<Self> {
        let env = TestEnv::at(servers, &[]).await?;
        env.execute(waiting.setup()).await?;
        let mut processes = Vec::new();
        for _ in 0..waiting.processes() {
            let process = subject.start_with(&env, |it| {
                (it.statement_timeout, it.handler_timeout) = (Some(SHORT_TIMEOUT), Some(DEADLINE));
            });
            processes.push(process.await?);
        }
        env.send((0..Self::MESSAGES).map(|number| alone(&number.to_string(), "placed", "{}"))).await?;
        env.wait_until(
            "select count(*) > 0 from pg_stat_activity where usename = 'ROLE' and wait_event = 'SyncRep'",
        )
        .await?;
        Ok(Self { processes, env, subject, waiting })
    }

    async fn watch(&self, outage: Duration) -> Result<()> {
        // The manual allows two for each worker.
        let allowed = self.waiting.processes() * 2 * WORKERS;
        let begun = Instant::now();
        let mut exceeded = 0;
        while begun.elapsed() < outage {
            sleep(Duration::from_secs(1)).await;
            ensure!(self.env.number("select count(*) from handled").await? == 0, "a wait was ended");
            // The session of a closed connection can outlive it for a moment.
            let sessions = self.env.sessions().await?;
            exceeded = if sessions > allowed { exceeded + 1 } else { 0 };
            ensure!(exceeded < 5, "{sessions} sessions instead of {allowed} after {:.0?}", begun.elapsed());
        }
        let is_reported = self.processes.iter().any(|process| !process.lines("status database").is_empty());
        ensure!(is_reported, "no process has reported the wait");
        Ok(())
    }

    async fn finish(&self) -> Result<()> {
        self.env.wait_handled(Self::MESSAGES as usize).await?;
        for process in &self.processes {
            process.wait_status("ready").await?;
        }
        let runs = self.env.number("select last_value from handled_position_seq").await?;
        ensure!(runs == Self::MESSAGES, "the handlers of {} messages have run {runs} times", Self::MESSAGES);
        Ok(())
    }
}
