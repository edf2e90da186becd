//! Inspects processes through `/proc` on Linux, and with `ps` elsewhere.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result};
use nix::unistd::Pid;

/// The direct children of `parent`.
pub(crate) fn of(parent: Pid) -> Result<Vec<Pid>> {
    let all = if cfg!(target_os = "linux") {
        let entries = fs::read_dir("/proc").context("list processes")?.filter_map(Result::ok);
        entries.filter_map(|entry| Process::from_proc(entry.file_name().to_str()?.parse().ok()?)).collect()
    } else {
        Process::from_ps(&["-A"])?
    };
    let children = all.into_iter().filter(|process| process.parent == parent.as_raw());
    Ok(children.map(|process| Pid::from_raw(process.pid)).collect())
}

/// Whether the process has exited. A zombie counts as exited.
pub(crate) fn is_gone(pid: Pid) -> bool {
    state(pid).is_none_or(|state| state == 'Z')
}

/// Whether SIGSTOP has taken effect, so that the process can no longer fork.
pub(crate) fn is_stopped(pid: Pid) -> bool {
    state(pid) == Some('T')
}

fn state(pid: Pid) -> Option<char> {
    let process = if cfg!(target_os = "linux") {
        Process::from_proc(pid.as_raw())
    } else {
        Process::from_ps(&["-p", &pid.to_string()]).ok()?.pop()
    };
    Some(process?.state)
}

#[derive(Debug, PartialEq, Eq)]
struct Process {
    pid: i32,
    state: char,
    parent: i32,
}

impl Process {
    /// Reads fields 3 and 4 of `stat`; see proc(5).
    fn from_proc(pid: i32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The command name before these fields may contain spaces and parentheses.
        Self::parse(&format!("{pid} {}", stat.rsplit_once(')')?.1))
    }

    fn from_ps(selection: &[&str]) -> Result<Vec<Self>> {
        let mut ps = Command::new("ps");
        let listed = ps.args(["-o", "pid=", "-o", "state=", "-o", "ppid="]).args(selection).output();
        Ok(String::from_utf8_lossy(&listed.context("start ps")?.stdout)
            .lines()
            .filter_map(Self::parse)
            .collect())
    }

    /// Reads the id, the state and the parent's id from the start of `line`.
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_whitespace();
        Some(Self {
            pid: fields.next()?.parse().ok()?,
            state: fields.next()?.chars().next()?,
            parent: fields.next()?.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_may_follow_the_state() {
        assert_eq!(Process::parse("  812 Ts+      1"), Some(Process { pid: 812, state: 'T', parent: 1 }));
    }
}
