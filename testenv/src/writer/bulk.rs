//! Writes large transactions to a table that is not an outbox, as an import does.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Sql;

/// With this setting the server streams the jobs, and sometimes a small transaction beside them.
const SETUP: &str = "
create table shop.import (n integer, large text);
do $$ begin execute format('alter database %I set logical_decoding_work_mem = 64', current_database()); end $$";

/// The job stays open for a second, so that faults and restarts meet it. It commits one event and rolls another back.
const JOB: &str = "
begin;
truncate shop.import;
savepoint kept;
with event as (
    insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
    values ('order', gen_random_uuid(), 'placed', '{}', 1) returning *)
insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq, payload)
select id, aggregate_type, aggregate_id, aggregate_seq, payload::text from event;
savepoint lost;
insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload) values ('order', 'lost', 'placed', '{}');
insert into shop.import select generate_series(1, 10000);
select pg_sleep(0.8);
insert into shop.import values (0);
select pg_sleep(0.2);
rollback to lost;
insert into shop.import select 0, string_agg(md5(n::text), '') from generate_series(1, 10000) n;
commit";

/// The pause between two jobs, and between connection attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// A task that repeats the job. Dropping it aborts the task.
#[derive(Debug)]
pub struct BulkWriter {
    stop: oneshot::Sender<()>,
    task: JoinSet<Result<u64>>,
}

impl BulkWriter {
    /// Lowers `logical_decoding_work_mem` to 64 kB for later connections, and starts to write. The shop must have been created.
    pub async fn start(url: &str) -> Result<Self> {
        Sql::connect(url).await?.batch_execute(SETUP).await.context("prepare the bulk writer")?;
        let (url, (stop, mut stopped), mut task) = (url.to_owned(), oneshot::channel(), JoinSet::new());
        task.spawn(async move {
            let (mut committed, mut last_error) = (0, None);
            while stopped.try_recv().is_err() {
                match async { anyhow::Ok(Sql::connect(&url).await?.batch_execute(JOB).await?) }.await {
                    Ok(()) => committed += 1,
                    Err(error) => last_error = Some(error),
                }
                sleep(PAUSE).await;
            }
            ensure!(committed > 0, "commit a bulk job: {last_error:?}");
            Ok(committed)
        });
        Ok(Self { stop, task })
    }

    /// Stops after the current job, and returns the number of committed ones. Fails if there is none.
    pub async fn stop(mut self) -> Result<u64> {
        self.stop.send(()).ok();
        self.task.join_next().await.context("find the bulk writer")??
    }
}
