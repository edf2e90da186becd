//! Creating a slot: it waits for every open transaction to end, and somebody must be told for whom.

use std::time::{Duration, Instant};

use pgwire_replication::PgWireError;
use tokio::time::{sleep, timeout};

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::{self, Operation, split_sqlstate};
use crate::error::{Error, FatalProblem, Reason};
use crate::stream::progress::{Blocker, Progress};
use crate::stream::slot_stream::{self, Opened};
use crate::target::{RelayTarget, double_quoted, literal};

/// How to create a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotOptions {
    /// How long to wait for transactions that are open.
    pub wait: Duration,
    /// PostgreSQL 17 and later: keep the slot up on standbys.
    pub failover: bool,
}

impl Admin {
    /// Creates the slot on a connection of its own, which waits for every open transaction to end; says
    /// whom it waits for; gives up after `options.wait` and leaves nothing behind.
    pub(crate) async fn create_slot(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        let creator = self.second_connection().await?;
        let pid = creator.backend_pid().await?;
        creator.batch("create the slot", Operation::Replicate, "set lock_timeout = 0").await?;
        // If we are killed while it waits, it must not be created for nobody. Not every platform has it.
        let vigilant =
            creator.batch("", Operation::Replicate, "set client_connection_check_interval = '1s'").await;
        drop(vigilant);
        let statement = self.create_slot_sql(target, options);
        let creation = creator.with_timeout(
            "create the slot",
            Operation::Replicate,
            options.wait + QUERY_TIMEOUT,
            creator.0.client.batch_execute(&statement),
        );
        self.awaited(target, options, on_progress, pid, creation).await
    }

    /// The same, with a snapshot of what was committed before the slot: by its name another session takes it over, as
    /// long as this one lives.
    pub(crate) async fn create_slot_exporting(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(Opened, String), Error> {
        let limit = self.0.server.connect_timeout;
        let opened = timeout(limit, slot_stream::connect(self, target, Duration::from_secs(10))).await;
        let opened = opened.map_err(|_| Error::Outage("create the slot: no answer in time".to_owned()))?;
        let (mut client, bridge, pid) = opened.map_err(|e| self.not_created(&e))?;
        // PostgreSQL manual, "Streaming Replication Protocol".
        let how = match self.version() {
            ..15 => "EXPORT_SNAPSHOT",
            17.. if options.failover => "(SNAPSHOT 'export', FAILOVER true)",
            _ => "(SNAPSHOT 'export')",
        };
        let slot = double_quoted(target.slot());
        let statement = format!("CREATE_REPLICATION_SLOT {slot} LOGICAL pgoutput {how}");
        let creation = async {
            let rows = client.simple_query(&statement).await.map_err(|e| self.not_created(&e))?;
            // Its name, its position, the snapshot, the plugin.
            let snapshot = rows.first().and_then(|row| row.get(2)?.as_deref());
            let snapshot = snapshot.and_then(|text: &[u8]| std::str::from_utf8(text).ok());
            snapshot.map(str::to_owned).ok_or_else(|| {
                Error::Outage("create the slot: the server has exported no snapshot".to_owned())
            })
        };
        let snapshot = self.awaited(target, options, on_progress, pid, creation).await?;
        Ok(((client, bridge, pid), snapshot))
    }

    fn not_created(&self, error: &PgWireError) -> Error {
        let text = error.to_string();
        match split_sqlstate(&text) {
            Some((message, code)) => {
                sqlstate::refused("create the slot", Operation::Replicate, code, message, &self.0.server)
            }
            None => Error::Outage(format!("create the slot: {text}")),
        }
    }

    /// Waits for a creation by the session `pid`, says whom that one waits for, and cancels it after `options.wait`.
    async fn awaited<T>(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
        pid: i32,
        creation: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::pin!(creation);
        let started = Instant::now();
        let mut blockers = Vec::new();
        loop {
            // Created wins over waited too long.
            tokio::select! {
                biased;
                created = &mut creation => return created,
                () = sleep(Duration::from_secs(1).min(options.wait.saturating_sub(started.elapsed()))) => {}
            }
            let found = self.blockers(pid).await?;
            if !found.is_empty() {
                blockers = found;
            }
            let waited = started.elapsed();
            if waited >= options.wait {
                break;
            }
            on_progress(Progress::Waiting { waited, blockers: blockers.clone() });
        }
        self.query(
            "cancel the creation",
            Operation::Replicate,
            "select pg_cancel_backend($1::text::integer)",
            &[&pid.to_string()],
        )
        .await?;
        match timeout(QUERY_TIMEOUT, creation).await {
            // It came through in the last moment: then it is there, whole.
            Ok(Ok(made)) => return Ok(made),
            Ok(Err(Error::Outage(_))) | Err(_) => {}
            Ok(Err(problem)) => return Err(problem),
        }
        self.is_gone(target, pid).await?;
        Err(gave_up(target, options, &blockers).into())
    }

    pub(crate) fn create_slot_sql(&self, target: &RelayTarget, options: SlotOptions) -> String {
        // The two arguments between are: not temporary, no two-phase commit.
        let failover = if self.version() >= 17 && options.failover { ", true" } else { "" };
        format!(
            "select pg_create_logical_replication_slot({}, 'pgoutput', false, false{failover})",
            literal(target.slot())
        )
    }

    /// Waits until the creator has dropped its half of a slot: it says that it was cancelled first.
    async fn is_gone(&self, target: &RelayTarget, creator: i32) -> Result<(), Error> {
        let gone = async {
            while let Some(slot) = self.inspect(target).await?.slot {
                if slot.active_pid != Some(creator) {
                    break;
                }
                sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        };
        let late = || Error::Outage("cancel the creation of the slot: the server did not do it".to_owned());
        timeout(QUERY_TIMEOUT, gone).await.map_err(|_| late())?
    }

    async fn blockers(&self, pid: i32) -> Result<Vec<Blocker>, Error> {
        let statement = "
            select b.pid, a.usename::text, nullif(a.application_name, ''),
              extract(epoch from now() - a.xact_start)::double precision
            from unnest(pg_blocking_pids($1::text::integer)) as b(pid)
            left join pg_stat_activity a on a.pid = b.pid
            order by b.pid";
        let rows = self
            .query("look for open transactions", Operation::Replicate, statement, &[&pid.to_string()])
            .await?;
        Ok(rows
            .iter()
            .map(|row| Blocker {
                pid: row.get(0),
                user: row.get(1),
                application: row.get(2),
                open_for: row.get::<_, Option<f64>>(3).map(|s| Duration::from_secs_f64(s.max(0.0))),
            })
            .collect())
    }

    async fn backend_pid(&self) -> Result<i32, Error> {
        let rows =
            self.query("ask for our pid", Operation::Replicate, "select pg_backend_pid()", &[]).await?;
        rows.first()
            .map(|row| row.get(0))
            .ok_or_else(|| Error::Outage("ask for our pid: no answer".to_owned()))
    }
}

fn gave_up(target: &RelayTarget, options: SlotOptions, blockers: &[Blocker]) -> FatalProblem {
    let names: Vec<String> = blockers.iter().map(Blocker::to_string).collect();
    let mut cure: Vec<String> = blockers
        .iter()
        .filter(|blocker| blocker.pid != 0)
        .map(|blocker| format!("select pg_terminate_backend({})", blocker.pid))
        .collect();
    cure.push("postrider slot create".to_owned());
    FatalProblem {
        reason: Reason::OpenTransactions,
        what: format!("the slot {} was not created", target.slot()),
        why: format!(
            "it begins where no transaction is open, and after {} s these still were: {}; nothing is left \
             of the attempt",
            options.wait.as_secs(),
            if names.is_empty() { "unknown ones".to_owned() } else { names.join(", ") }
        ),
        cure,
    }
}
