//! Runs Pgpool-II in front of a primary and a standby.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::install::Tool;
use crate::process::{Account, Daemon, Port, WorkDir};
use crate::servers::postgres::Postgres;

const PROGRAM: &str = "/usr/sbin/pgpool";

/// A running Pgpool-II that sends every read that it can to the standby. It asks for no password.
#[derive(Debug)]
pub struct Pgpool {
    _daemon: Daemon,
    pid_file: PathBuf,
    port: Port,
}

impl Pgpool {
    /// Starts the program of Debian's package.
    pub async fn start(primary: &Postgres, standby: &Postgres) -> Result<Self> {
        Self::with_settings(primary, standby, "").await
    }

    /// Like [`Self::start`], with further lines for `pgpool.conf`.
    pub async fn with_settings(primary: &Postgres, standby: &Postgres, further: &str) -> Result<Self> {
        Tool::PGPOOL.require()?;
        let work_dir = WorkDir::create("pgpool", Account::find("postgres")?)?;
        let (port, folder) = (Port::free()?, work_dir.folder().display().to_string());
        let backend = |number: usize, server: &Postgres, flag: &str| {
            format!(
                "backend_hostname{number} = '{}'\nbackend_port{number} = {}\nbackend_weight{number} = {number}\n\
                 backend_flag{number} = '{flag}'\n",
                server.socket_folder().display(),
                server.port()
            )
        };
        let settings = format!(
            "backend_clustering_mode = 'streaming_replication'\nload_balance_mode = on\nlisten_addresses = '127.0.0.1'\n\
             port = {}\nsocket_dir = '{folder}'\nunix_socket_directories = '{folder}'\npcp_listen_addresses = ''\n\
             pcp_socket_dir = '{folder}'\npid_file_name = '{folder}/pgpool.pid'\nlogdir = '{folder}'\npool_passwd = ''\n\
             sr_check_period = 0\nhealth_check_period = 0\nnum_init_children = 16\n{}{}{further}\n",
            port.number(),
            backend(0, primary, "ALWAYS_PRIMARY|DISALLOW_TO_FAILOVER"),
            backend(1, standby, "DISALLOW_TO_FAILOVER")
        );
        let settings = work_dir.write("pgpool.conf", &settings)?;
        let mut command = Command::new(PROGRAM);
        command.arg("--dont-detach").arg("-f").arg(&settings).arg("-F").arg(work_dir.write("pcp.conf", "")?);
        let mut daemon = Daemon::start(command, work_dir)?;
        daemon.wait_listening(&port).await?;
        Ok(Self { _daemon: daemon, pid_file: Path::new(&folder).join("pgpool.pid"), port })
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port.number()
    }
}

impl Drop for Pgpool {
    /// Asks for a shutdown before the daemon is killed, which would leave its shared memory behind.
    fn drop(&mut self) {
        let pid = std::fs::read_to_string(&self.pid_file).unwrap_or_default();
        let Ok(pid) = pid.trim_matches(|c: char| !c.is_ascii_digit()).parse() else { return };
        if kill(Pid::from_raw(pid), Signal::SIGINT).is_ok() {
            // The program removes this file last.
            let deadline = Instant::now() + Duration::from_secs(5);
            while self.pid_file.exists() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }
}
