//! Writes one event per transaction at a constant rate and records the timing of each insert.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use testenv::Sql;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

/// Enough connections to sustain the rate when each commit takes 10 ms.
const CONNECTIONS: u32 = 16;
/// The name of the writers' sessions.
pub(in crate::bench) const APPLICATION_NAME: &str = "writer";

/// A group of writer tasks.
pub(in crate::bench) struct Writer {
    /// Once set, each connection stops when it has written this many events.
    stop: watch::Sender<Option<usize>>,
    tasks: JoinSet<Result<Vec<Written>>>,
}

/// One committed event.
pub(in crate::bench) struct Written {
    pub(in crate::bench) id: String,
    /// When the autocommit insert was sent.
    pub(in crate::bench) sent: Instant,
    /// When the response arrived.
    pub(in crate::bench) answered: Instant,
}

impl Writer {
    /// Starts writing `rate` events per second to `table`.
    pub(in crate::bench) fn start(url: &str, table: &'static str, rate: u32) -> Self {
        let (stop, stopped) = watch::channel(None);
        let mut tasks = JoinSet::new();
        for number in 0..CONNECTIONS {
            tasks.spawn(write(url.to_owned(), table, rate, number, stopped.clone()));
        }
        Self { stop, tasks }
    }

    /// Stops once `least` events have been written and returns all written events.
    pub(in crate::bench) async fn stop(mut self, least: u32) -> Result<Vec<Written>> {
        self.stop.send_replace(Some(least.div_ceil(CONNECTIONS) as usize));
        let mut all = Vec::new();
        while let Some(ended) = self.tasks.join_next().await {
            all.extend(ended.context("run a writer")??);
        }
        Ok(all)
    }
}

async fn write(
    url: String,
    table: &'static str,
    rate: u32,
    number: u32,
    stopped: watch::Receiver<Option<usize>>,
) -> Result<Vec<Written>> {
    let sql = Sql::connect(&url).await?;
    sql.batch_execute(&format!("set application_name = {APPLICATION_NAME}")).await?;
    let insert = format!(
        "insert into {table} (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
         values ('order', $1, 'placed', $2::text::json, $3) returning id::text"
    );
    let insert = sql.prepare(&insert).await.context("prepare the insert")?;
    let mut random = fastrand::Rng::with_seed(number.into());
    let mut written = Vec::new();
    // Stagger the connections evenly.
    let beat = Duration::from_secs(CONNECTIONS.into()) / rate;
    sleep(beat * number / CONNECTIONS).await;
    let mut beat = interval(beat);
    for seq in 1_i64.. {
        if stopped.borrow().is_some_and(|least| written.len() >= least) {
            break;
        }
        beat.tick().await;
        let aggregate = random.u32(..10_000).to_string();
        let payload = format!("{:x<298}\"}}", format!("{{\"order\":{seq},\"note\":\""));
        let sent = Instant::now();
        let row = sql.query_one(&insert, &[&aggregate, &payload, &seq]).await.context("insert an event")?;
        written.push(Written { id: row.get(0), sent, answered: Instant::now() });
    }
    Ok(written)
}
