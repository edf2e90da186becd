//! Schedules events and cancels some of them. The table `shop.reminders` records both for the oracle.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Sql;

const PAUSE: Duration = Duration::from_millis(50);
const TABLE: &str = "create table shop.reminders (
    id text primary key, due_at timestamptz not null, cancelled boolean not null default false, cancelled_by timestamptz)";
const SCHEDULE: &str = "
    insert into shop.reminders (id, due_at)
    select postrider.emit('order', '1', 'reminder', '{}', due_at => due)::text, due
      from (select now() + $1::int * interval '1 ms') as event (due)";
/// Cancels an event that falls due soon or has just done so.
const CANCEL: &str = "
    with chosen as (
        update shop.reminders set cancelled = true
         where id = (select id from shop.reminders where not cancelled and due_at > now() + $1::int * interval '1 ms'
                      order by due_at limit 1)
        returning id
    )
    select postrider.cancel(id) from chosen";
/// This runs after the commit, so it records an upper bound for the time of the commit.
const RECORD: &str =
    "update shop.reminders set cancelled_by = clock_timestamp() where cancelled and cancelled_by is null";

/// A background task that schedules about twenty events per second. It reconnects after an outage.
#[derive(Debug)]
pub struct Reminders {
    stop: watch::Sender<bool>,
    task: JoinSet<Result<()>>,
}

impl Reminders {
    /// Starts scheduling events that are due within three seconds. The shop must exist.
    pub async fn start(url: &str, seed: u64) -> Result<Self> {
        Sql::connect(url).await?.batch_execute(TABLE).await.context("create shop.reminders")?;
        let (stop, stopped) = watch::channel(false);
        let mut task = JoinSet::new();
        task.spawn(work(url.to_owned(), fastrand::Rng::with_seed(seed), stopped));
        Ok(Self { stop, task })
    }

    /// Stops scheduling. Returns any error other than a lost connection.
    pub async fn stop(mut self) -> Result<()> {
        self.stop.send_replace(true);
        self.task.join_next().await.context("find the task")?.context("schedule events")?
    }
}

async fn work(url: String, mut random: fastrand::Rng, stopped: watch::Receiver<bool>) -> Result<()> {
    while !*stopped.borrow() {
        sleep(PAUSE).await;
        let Ok(sql) = Sql::connect(&url).await else { continue };
        while !*stopped.borrow() {
            match step(&sql, &mut random).await {
                Ok(()) => sleep(PAUSE).await,
                // Classes 08 and 57 are lost connections and shutdowns.
                Err(error) if error.code().is_none_or(|code| matches!(&code.code()[..2], "08" | "57")) => {
                    break;
                }
                Err(error) => return Err(error).context("schedule or cancel an event"),
            }
        }
    }
    Ok(())
}

async fn step(sql: &Sql, random: &mut fastrand::Rng) -> Result<(), tokio_postgres::Error> {
    sql.execute(SCHEDULE, &[&random.i32(0..3000)]).await?;
    if random.u8(..3) == 0 {
        sql.batch_execute("begin").await?;
        sql.execute(CANCEL, &[&random.i32(-200..1000)]).await?;
        sql.batch_execute(if random.u8(..4) == 0 { "rollback" } else { "commit" }).await?;
        sql.batch_execute(RECORD).await?;
    }
    Ok(())
}
