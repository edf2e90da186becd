//! Measures the CPU time of a database's sessions.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::Sql;

use super::steady::writer::APPLICATION_NAME;

/// The CPU time of each session in nanoseconds, by process id. The application's writers and vacuum are not included.
pub(super) struct SessionCpu(HashMap<i32, u64>);

impl SessionCpu {
    pub(super) async fn read(sql: &Sql, database: &str) -> Result<Self> {
        let query = "select pid from pg_stat_activity
                      where datname = $1 and backend_type in ('client backend', 'walsender') and application_name <> $2";
        let sessions =
            sql.query(query, &[&database, &APPLICATION_NAME]).await.context("list the sessions")?;
        // `/proc/PID/stat` counts in steps of 10 ms, which is too coarse for an idle session.
        let read = |pid: i32| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
            Some((pid, text.split(' ').next()?.parse().ok()?))
        };
        let times: HashMap<_, _> = sessions.iter().filter_map(|row| read(row.get(0))).collect();
        ensure!(!times.is_empty(), "read the sessions' CPU time from /proc/PID/schedstat");
        Ok(Self(times))
    }

    /// The time that the sessions which still exist have used since `earlier`.
    pub(super) fn since(&self, earlier: &Self) -> Duration {
        let used = self.0.iter().map(|(pid, time)| time.saturating_sub(*earlier.0.get(pid).unwrap_or(&0)));
        Duration::from_nanos(used.sum())
    }
}
