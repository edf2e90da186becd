//! Measures the wall time and the CPU time of a run's consecutive phases.
//!
//! The CPU time is that of the whole machine, and is known only on Linux. The time of the runner's children would omit the
//! shared servers, because they outlive their test process and nobody waits for them.

use std::fs;
use std::time::Instant;

/// The unit of the times in `/proc`; see proc(5).
const TICKS_PER_SECOND: u64 = 100;

/// The phases that have ended, and the start of the current one.
pub(super) struct Phases {
    ended: Vec<Phase>,
    started: Instant,
    ticks_at_start: Option<u64>,
}

struct Phase {
    name: &'static str,
    wall_seconds: u64,
    cpu_ticks: Option<u64>,
}

impl Default for Phases {
    fn default() -> Self {
        Self {
            ended: preparation().into_iter().collect(),
            started: Instant::now(),
            ticks_at_start: machine_ticks(),
        }
    }
}

impl Phases {
    /// Ends the current phase under this name, and begins the next.
    pub(super) fn end(&mut self, name: &'static str) {
        let ticks = machine_ticks();
        let cpu_ticks = ticks.zip(self.ticks_at_start).map(|(end, start)| end.saturating_sub(start));
        self.ended.push(Phase { name, wall_seconds: self.started.elapsed().as_secs(), cpu_ticks });
        self.started = Instant::now();
        self.ticks_at_start = ticks;
    }

    pub(super) fn print(&self) {
        let total = Phase {
            name: "total",
            wall_seconds: self.ended.iter().map(|phase| phase.wall_seconds).sum(),
            cpu_ticks: self.ended.iter().map(|phase| phase.cpu_ticks).sum(),
        };
        println!("\n  Wall time    CPU time  Phase");
        for Phase { name, wall_seconds, cpu_ticks } in self.ended.iter().chain([&total]) {
            let cpu = cpu_ticks.map_or_default(|ticks| format!("{} s", ticks / TICKS_PER_SECOND));
            println!("{wall_seconds:>9} s {cpu:>11}  {name}");
        }
    }
}

/// What this process has done before it became the runner: Cargo and then xtask replace themselves with the next program.
/// Both wait for all of their children.
fn preparation() -> Option<Phase> {
    let line = fs::read_to_string("/proc/self/stat").ok()?;
    // The command name is field 2, and may contain spaces.
    let (_, fields) = line.rsplit_once(')')?;
    let field = |number: usize| fields.split_whitespace().nth(number - 3)?.parse::<u64>().ok();
    let (children_user, children_system, start) = (field(16)?, field(17)?, field(22)?);
    let uptime: u64 = fs::read_to_string("/proc/uptime").ok()?.split('.').next()?.parse().ok()?;
    Some(Phase {
        name: "install the tools and build the runner",
        wall_seconds: uptime.saturating_sub(start / TICKS_PER_SECOND),
        cpu_ticks: Some(children_user + children_system),
    })
}

fn machine_ticks() -> Option<u64> {
    busy_ticks(&fs::read_to_string("/proc/stat").ok()?)
}

fn busy_ticks(stat: &str) -> Option<u64> {
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).map_while(|field| field.parse().ok()).collect();
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = ticks[..] else { return None };
    Some(user + nice + system + irq + softirq)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_and_stolen_time_is_not_cpu_time() {
        assert_eq!(busy_ticks("cpu  1 2 4 800 900 8 16 700 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n"), Some(31));
        assert_eq!(busy_ticks("cpu  1 2\n"), None);
    }
}
