//! Reads the CPU time of whole process trees from `/proc`; see proc(5).

use std::fs;
use std::time::Duration;

use anyhow::Result;

/// The unit of CPU times in `/proc`.
const TICK: Duration = Duration::from_millis(10);

struct Process {
    pid: u32,
    parent: u32,
    /// The time in user and kernel mode, including that of the children that have ended.
    ticks: u32,
}

/// Returns the CPU time that each of these processes and its descendants have used so far.
pub(crate) fn of_trees<const N: usize>(roots: [u32; N]) -> Result<[Duration; N]> {
    let pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let processes: Vec<_> = pids.filter_map(read).collect();
    Ok(roots.map(|root| TICK * ticks_of_tree(&processes, root)))
}

fn ticks_of_tree(processes: &[Process], root: u32) -> u32 {
    let own = processes.iter().filter(|process| process.pid == root).map(|process| process.ticks);
    let children = processes.iter().filter(|process| process.parent == root);
    own.chain(children.map(|child| ticks_of_tree(processes, child.pid))).sum()
}

/// Returns `None` if the process has ended.
fn read(pid: u32) -> Option<Process> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the command name, which can contain spaces and parentheses.
    let rest: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |number: usize| rest.get(number - 3)?.parse::<u32>().ok();
    Some(Process { pid, parent: field(4)?, ticks: (14..=17).map(field).sum::<Option<u32>>()? })
}
