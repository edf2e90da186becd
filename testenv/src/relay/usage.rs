//! Reads the CPU and memory usage of a process from `/proc`; see proc(5).

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::lack;

/// The unit of CPU times in `/proc` (`USER_HZ` is 100).
const TICK: Duration = Duration::from_millis(10);

/// The resource usage of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// CPU time of all its threads, in user and kernel mode.
    pub cpu: Duration,
    /// Resident memory now, in bytes.
    pub rss_bytes: u64,
    /// Resident memory at its highest, in bytes.
    pub peak_rss_bytes: u64,
}

impl Usage {
    /// Reads the usage of process `pid`.
    pub fn of(pid: u32) -> Result<Self> {
        lack::require_linux("/proc")?;
        let read = |name| {
            let path = format!("/proc/{pid}/{name}");
            fs::read_to_string(&path).with_context(|| format!("read {path}"))
        };
        let (stat, status) = (read("stat")?, read("status")?);
        Self::parse(&stat, &status).with_context(|| format!("read what process {pid} uses"))
    }

    fn parse(stat: &str, status: &str) -> Option<Self> {
        // The command name may contain spaces and parentheses. `utime` and `stime` are fields 14 and 15.
        let (_, fields) = stat.rsplit_once(')')?;
        let ticks: Vec<u32> =
            fields.split_whitespace().skip(11).take(2).map_while(|f| f.parse().ok()).collect();
        let [user, system] = ticks[..] else { return None };
        let bytes = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name))?;
            Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
        };
        Some(Self {
            cpu: TICK * (user + system),
            rss_bytes: bytes("VmRSS:")?,
            peak_rss_bytes: bytes("VmHWM:")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn reads_the_usage_of_this_process() {
        let usage = Usage::of(std::process::id()).unwrap();
        assert!(usage.rss_bytes > 0 && usage.peak_rss_bytes >= usage.rss_bytes, "{usage:?}");
    }

    #[test]
    fn command_names_may_contain_parentheses() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 100 0 0 0 250 50 0 0 20 0 4 0 100 1 1";
        let status = "Name:\tx\nVmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\n";
        let expected = Usage { cpu: Duration::from_secs(3), rss_bytes: 1 << 20, peak_rss_bytes: 2 << 20 };
        assert_eq!(Usage::parse(stat, status), Some(expected));
    }
}
