//! Measures the CPU time of a database's sessions.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::Sql;

use super::env::BenchEnv;
use super::server_cpu;
use super::steady::writer::APPLICATION_NAME;

/// The sessions by process id. The application's writers and vacuum are not included.
pub(super) struct SessionCpu(HashMap<i32, Session>);

#[derive(Clone, Copy)]
struct Session {
    is_walsender: bool,
    used: Duration,
}

impl SessionCpu {
    pub(super) async fn read(sql: &Sql, database: &str) -> Result<Self> {
        let query = "select pid, backend_type = 'walsender' from pg_stat_activity
                      where datname = $1 and backend_type in ('client backend', 'walsender') and application_name <> $2";
        let sessions =
            sql.query(query, &[&database, &APPLICATION_NAME]).await.context("list the sessions")?;
        let read = |pid: i32, is_walsender| {
            let used = server_cpu::of_process(pid.cast_unsigned())?;
            Some((pid, Session { is_walsender, used }))
        };
        let times: HashMap<_, _> = sessions.iter().filter_map(|row| read(row.get(0), row.get(1))).collect();
        ensure!(!times.is_empty(), "read the sessions' CPU time from /proc/PID/schedstat");
        Ok(Self(times))
    }

    /// Opens a connection for the application, whose time [`Self::read`] leaves out.
    pub(super) async fn uncounted_session(env: &BenchEnv, database: &str) -> Result<Sql> {
        let sql = env.pair.postgres.connect(database).await?;
        sql.batch_execute(&format!("set application_name = '{APPLICATION_NAME}'")).await?;
        Ok(sql)
    }

    /// Takes the times of a later sample, and keeps those of the sessions that have ended.
    pub(super) fn update(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    /// The time that the sessions which still exist have used since `earlier`.
    pub(super) fn since(&self, earlier: &Self) -> Duration {
        let before = |pid| earlier.0.get(pid).map_or(Duration::ZERO, |session| session.used);
        self.0.iter().map(|(pid, session)| session.used.saturating_sub(before(pid))).sum()
    }

    pub(super) fn walsenders(&self) -> Self {
        Self(
            self.0
                .iter()
                .filter(|(_, session)| session.is_walsender)
                .map(|(pid, session)| (*pid, *session))
                .collect(),
        )
    }
}
