//! Runs an auxiliary server, such as pgbouncer, in the background.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, bail};
use tokio::net::TcpStream;

use super::port::Port;
use super::work_dir::{WorkDir, last_lines};
use crate::install::permission;
use crate::wait::{LIMIT, eventually};

const LOG_FILE: &str = "output.log";

/// A background process. Its process group is killed on drop or when the test process exits.
#[derive(Debug)]
pub struct Daemon {
    process: Child,
    work_dir: WorkDir,
}

impl Daemon {
    /// Starts `command` in `work_dir`, as the owner of that directory.
    pub fn start(mut command: Command, mut work_dir: WorkDir) -> Result<Self> {
        permission::check_use(&command.get_program().to_string_lossy())?;
        let log = File::create(work_dir.folder().join(LOG_FILE)).context("create a log file")?;
        command.current_dir(work_dir.folder()).process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        work_dir.account.run(&mut command);
        let process =
            command.spawn().with_context(|| format!("start {}", command.get_program().display()))?;
        work_dir.guard.watch("KILL", -process.id().cast_signed())?;
        Ok(Self { process, work_dir })
    }

    /// Waits until `port` accepts connections. Fails at once if the process exits.
    pub async fn wait_listening(&mut self, port: &Port) -> Result<()> {
        let port = port.number();
        let listening = eventually(format!("a listener on port {port}"), LIMIT, async || {
            if let Some(status) = self.process.try_wait()? {
                bail!("the process ended with {status}");
            }
            Ok(TcpStream::connect(("127.0.0.1", port)).await.ok().map(drop))
        });
        listening.await.with_context(|| format!("start a server; its log ends:\n{}", last_lines(&self.log())))
    }

    /// The output of the process so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.work_dir.folder().join(LOG_FILE)).unwrap_or_default()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.work_dir.guard.release();
        // Reap the process, or the watchdog would keep waiting for the zombie.
        let _ = self.process.wait();
    }
}
