//! Measures the CPU time of a whole PostgreSQL server, including its processes that have exited; see proc(5).

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};

/// The unit of the times in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);

/// The time that the postmaster and all its children have used so far.
pub(super) fn read(postmaster: u32) -> Result<Duration> {
    let exited = || Stat::read(postmaster).map(|stat| stat.exited_children).context("inspect the postmaster");
    loop {
        let before = exited()?;
        let running: Duration = fs::read_dir("/proc")?
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
            .filter(|&pid| pid == postmaster || Stat::read(pid).is_some_and(|stat| stat.parent == postmaster))
            .filter_map(of_process)
            .sum();
        // A child that has exited meanwhile may be missing from both sums.
        if exited()? == before {
            return Ok(before + running);
        }
    }
}

/// The time of one process. `/proc/PID/stat` is too coarse for an idle one.
pub(super) fn of_process(pid: u32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    Some(Duration::from_nanos(text.split(' ').next()?.parse().ok()?))
}

#[derive(Debug, PartialEq, Eq)]
struct Stat {
    parent: u32,
    exited_children: Duration,
}

impl Stat {
    fn read(pid: u32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        // Field 2 is the command's name, which may contain spaces and parentheses.
        let (_, rest) = text.rsplit_once(')')?;
        let field = |number: usize| rest.split_whitespace().nth(number - 3)?.parse::<u32>().ok();
        Some(Self { parent: field(4)?, exited_children: TICK * (field(16)? + field(17)?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_exited_children_excludes_the_parents_own() {
        let stat = Stat::parse("7 (a) b) S 5 7 7 0 -1 4194304 100 0 0 0 250 50 70 30 20 0 4 0 100 1 1");
        assert_eq!(stat, Some(Stat { parent: 5, exited_children: Duration::from_secs(1) }));
    }
}
