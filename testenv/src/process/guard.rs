//! Cleans up a child process and its directory even if the test process is killed.
//!
//! Destructors do not run after SIGKILL or an abort, or for statics. Each child therefore has a watchdog
//! shell that reads from a pipe. When the pipe closes, on drop or on process exit, the shell stops the child
//! and removes the directory.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};

use anyhow::{Context as _, Result};

/// Reads `SIGNAL TARGET` lines and acts on the last one, where `-` means no target. Sends SIGKILL after five
/// seconds.
const SCRIPT: &str = r#"
trap '' INT TERM HUP
signal=- target=-
while read -r next_signal next_target; do signal=$next_signal target=$next_target; done
if [ "$target" != - ]; then
    kill -s "$signal" -- $target
    tries=0
    while kill -0 -- $target && [ "$tries" -lt 50 ]; do sleep 0.1; tries=$((tries + 1)); done
    kill -s KILL -- $target
fi
rm -rf -- "$1"
"#;

/// A watchdog shell and the pipe that it waits on.
#[derive(Debug)]
pub(crate) struct Guard {
    shell: Child,
    pipe: Option<ChildStdin>,
}

impl Guard {
    /// Starts a watchdog that removes `folder` on exit.
    pub(crate) fn start(folder: &Path) -> Result<Self> {
        let mut shell = Command::new("sh")
            .args(["-c", SCRIPT, "guard"])
            .arg(folder)
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("start the guard's shell")?;
        let pipe = shell.stdin.take();
        Ok(Self { shell, pipe })
    }

    /// Sets the signal to send at cleanup. `target` is a process id, or a negated process group id.
    pub(crate) fn watch(&mut self, signal: &str, target: i32) -> Result<()> {
        self.send(&format!("{signal} {target}\n"))
    }

    /// Clears the target. Call this after reaping the process, because its id can be reused.
    pub(crate) fn unwatch(&mut self) -> Result<()> {
        self.send("- -\n")
    }

    fn send(&mut self, line: &str) -> Result<()> {
        let pipe = self.pipe.as_mut().expect("the pipe is open until drop");
        pipe.write_all(line.as_bytes()).context("tell the guard what to watch")
    }

    /// Starts the cleanup without waiting for it.
    pub(crate) fn release(&mut self) {
        self.pipe = None;
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.release();
        let _ = self.shell.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn closing_the_pipe_kills_the_process_and_removes_the_directory() {
        let temporary = tempfile::tempdir().expect("create a folder");
        let folder = temporary.path();
        let mut guard = Guard::start(folder).expect("a guard");
        let mut process = Command::new("sleep").arg("60").process_group(0).spawn().expect("a process");
        guard.watch("KILL", -process.id().cast_signed()).expect("a listening guard");
        std::thread::sleep(Duration::from_millis(50));
        assert!(process.try_wait().expect("a child").is_none(), "while the pipe is open nothing happens");
        guard.release();
        assert!(!process.wait().expect("a child").success());
        drop(guard);
        assert!(!folder.exists());
    }
}
