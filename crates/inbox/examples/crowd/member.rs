//! A consumer process that adds each message's number to the ledger.

use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, Settings, Urls};
use tokio::process::{self, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_postgres::Transaction;

const LIMIT: Duration = Duration::from_secs(60);
/// Keeps the connections of all consumers below `max_connections`.
const WORKERS: usize = 2;

struct Ledger;

impl Handle for Ledger {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        let number: i64 = std::str::from_utf8(&event.body)
            .map_err(HandleError::poison)?
            .parse()
            .map_err(|error: std::num::ParseIntError| HandleError::poison(error))?;
        transaction.execute("insert into ledger values ($1)", &[&number]).await?;
        let add = "update account set balance = balance + $1 where id = $2";
        transaction.execute(add, &[&number, &(number % 100)]).await?;
        Ok(())
    }
}

/// Consumes until the standard input ends.
pub(crate) async fn run(database: &str, broker: &str) -> Result<()> {
    let (stop, stopped) = oneshot::channel();
    std::thread::spawn(move || {
        // A read error also means that the parent process is gone.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        let _ = stop.send(());
    });
    let settings = Settings { workers: WORKERS, ..Settings::new(super::QUEUE) };
    let urls = Urls { broker: broker.to_owned(), database: database.to_owned() };
    let consumer = Consumer::new(settings, Inbox::new("ledger"), urls, Ledger);
    consumer.run(async { drop(stopped.await) }).await;
    Ok(())
}

/// The parent's handle to a consumer process. Dropping it kills the process.
pub(super) struct Member(process::Child);

impl Member {
    pub(super) fn start(database: &str, broker: &str) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe().context("find this program")?);
        command.args(["member", database, broker]);
        command.stdin(Stdio::piped()).kill_on_drop(true);
        Ok(Self(command.spawn().context("start a consumer")?))
    }

    pub(super) async fn kill(mut self) -> Result<()> {
        self.0.kill().await.context("kill a consumer")
    }

    /// Closes the consumer's standard input and waits for a clean exit.
    pub(super) async fn stop(mut self) -> Result<()> {
        drop(self.0.stdin.take());
        let status = timeout(LIMIT, self.0.wait()).await.context("stop a consumer in time")?;
        let status = status.context("wait for a consumer")?;
        ensure!(status.success(), "stop a consumer: {status}");
        Ok(())
    }
}
