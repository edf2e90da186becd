//! Creates a replication slot. The server first waits for all open transactions, which are reported to the
//! user.

use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::replication::ReplicationConnection;
use crate::connect::sqlstate::{self, Operation};
use crate::connect::wire::WireError;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::source::wal::progress::{Blocker, Progress};
use crate::sql::quote::{comma_list, double_quoted, literal};
use crate::sql::target::RelayTarget;

const WHAT: &str = "create the slot";

/// How to create a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotOptions {
    /// How long to wait for transactions that are open.
    pub wait: Duration,
    /// PostgreSQL 17 and later: synchronize the slot to standbys.
    pub failover: bool,
}

/// Creates the slot on a second connection. After `options.wait` it cancels the attempt and leaves no
/// slot behind.
pub(crate) async fn create_slot(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    let creator = admin.second_connection().await?;
    let pid = backend_pid(&creator).await?;
    creator.batch(WHAT, Operation::Replicate, "set lock_timeout = 0").await?;
    let statement = create_slot_sql(admin, target, options);
    let creation = creator.0.client.batch_execute(&statement);
    let creation = creator.with_timeout(WHAT, Operation::Replicate, options.wait + QUERY_TIMEOUT, creation);
    wait_for_creation(admin, target, options, on_progress, pid, creation).await
}

/// Like [`create_slot()`], but also exports the slot's initial snapshot and returns its name. The
/// snapshot can be imported for as long as the returned session is open.
pub(crate) async fn create_slot_exporting(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(ReplicationConnection, String), Error> {
    let failed = |error: WireError| sqlstate::replication(WHAT, &error, &admin.0.server);
    let limit = admin.0.server.connect_timeout;
    let opened = timeout(limit, ReplicationConnection::open(admin)).await;
    let opened = opened.map_err(|_| Error::outage(WHAT, "no answer in time"))?;
    let mut connection = opened.map_err(failed)?;
    let pid = connection.pid;
    // PostgreSQL manual, "Streaming Replication Protocol".
    let how = match admin.version() {
        ..15 => "EXPORT_SNAPSHOT",
        17.. if options.failover => "(SNAPSHOT 'export', FAILOVER true)",
        _ => "(SNAPSHOT 'export')",
    };
    let slot = double_quoted(target.slot());
    let statement = format!("CREATE_REPLICATION_SLOT {slot} LOGICAL pgoutput {how}");
    // A replication command does not start the server's connection checks, but the SELECT does.
    let timeouts = format!("{}; select", admin.0.timeouts.statements(false));
    let creation = async {
        connection.query(&timeouts).await.map_err(failed)?;
        let rows = connection.query(&statement).await.map_err(failed)?;
        // The columns are slot name, position, snapshot name and plugin.
        let snapshot = rows.first().and_then(|row| row.get(2)?.as_deref());
        let snapshot = snapshot.and_then(|text: &[u8]| std::str::from_utf8(text).ok());
        snapshot.map(str::to_owned).ok_or_else(|| Error::outage(WHAT, "the server did not export a snapshot"))
    };
    let snapshot = wait_for_creation(admin, target, options, on_progress, pid, creation).await?;
    Ok((connection, snapshot))
}

/// Waits for backend `pid` to create the slot, reports what blocks it, and cancels it after
/// `options.wait`.
async fn wait_for_creation<T>(
    admin: &Admin,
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
        // Success takes priority over the timeout.
        tokio::select! {
            biased;
            created = &mut creation => return created,
            () = sleep(Duration::from_secs(1).min(options.wait.saturating_sub(started.elapsed()))) => {}
        }
        let found = find_blockers(admin, pid).await?;
        if !found.is_empty() {
            blockers = found;
        }
        let waited = started.elapsed();
        if waited >= options.wait {
            break;
        }
        on_progress(Progress::Waiting { waited, blockers: blockers.clone() });
    }
    let cancel = "select pg_cancel_backend($1::text::integer)";
    admin.query("cancel the creation", Operation::Replicate, cancel, &[&pid.to_string()]).await?;
    match timeout(QUERY_TIMEOUT, creation).await {
        // The slot was created just before the cancel request arrived.
        Ok(Ok(created)) => return Ok(created),
        Ok(Err(Error::Outage(_))) | Err(_) => {}
        Ok(Err(problem)) => return Err(problem),
    }
    wait_for_cleanup(admin, target, pid).await?;
    Err(timeout_problem(target, options, &blockers).into())
}

pub(crate) fn create_slot_sql(admin: &Admin, target: &RelayTarget, options: SlotOptions) -> String {
    // The two `false` arguments are `temporary` and `twophase`.
    let failover = if admin.version() >= 17 && options.failover { ", true" } else { "" };
    format!(
        "select pg_create_logical_replication_slot({}, 'pgoutput', false, false{failover})",
        literal(target.slot())
    )
}

/// Waits until the backend has removed the incomplete slot, which happens after it reports the
/// cancellation.
async fn wait_for_cleanup(admin: &Admin, target: &RelayTarget, creator: i32) -> Result<(), Error> {
    let gone = async {
        while preflight::inspect(admin, target).await?.slot_holder() == Some(creator) {
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    let late = || Error::Outage("cancel the creation of the slot: timed out".into());
    timeout(QUERY_TIMEOUT, gone).await.map_err(|_| late())?
}

async fn find_blockers(admin: &Admin, pid: i32) -> Result<Vec<Blocker>, Error> {
    let statement = "
        select b.pid, a.usename::text, nullif(a.application_name, ''),
          extract(epoch from now() - a.xact_start)::double precision
        from unnest(pg_blocking_pids($1::text::integer)) as b(pid)
        left join pg_stat_activity a on a.pid = b.pid
        order by b.pid";
    let rows = admin
        .query("look for open transactions", Operation::Replicate, statement, &[&pid.to_string()])
        .await?;
    let blocker = |row: &tokio_postgres::Row| Blocker {
        pid: row.get(0),
        user: row.get(1),
        application: row.get(2),
        open_for: row.get::<_, Option<f64>>(3).map(|s| Duration::from_secs_f64(s.max(0.0))),
    };
    Ok(rows.iter().map(blocker).collect())
}

async fn backend_pid(admin: &Admin) -> Result<i32, Error> {
    let rows =
        admin.query("read the backend pid", Operation::Replicate, "select pg_backend_pid()", &[]).await?;
    rows.first().map(|row| row.get(0)).ok_or_else(|| Error::Outage("read the backend pid: no result".into()))
}

fn timeout_problem(target: &RelayTarget, options: SlotOptions, blockers: &[Blocker]) -> FatalProblem {
    let pids = blockers.iter().map(|blocker| blocker.pid).filter(|&pid| pid != 0);
    let terminate = pids.map(|pid| format!("select pg_terminate_backend({pid})"));
    let what = format!("the slot {} was not created", target.slot());
    let why = format!(
        "creating a slot waits for all open transactions, and after {} s these were still open: {}; \
         the attempt left nothing behind",
        options.wait.as_secs(),
        if blockers.is_empty() { "unknown ones".to_owned() } else { comma_list(blockers) }
    );
    FatalProblem::new(Reason::OpenTransactions, what, why).fixes(terminate).fix("postrider slot create")
}
