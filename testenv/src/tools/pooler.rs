//! Runs pgbouncer in transaction pooling mode in front of a PostgreSQL server.

use std::process::Command;

use anyhow::{Context as _, Result};

use crate::install::binaries;
use crate::process::{Account, Daemon, Port, WorkDir};

/// A running pgbouncer that accepts one role without a password.
#[derive(Debug)]
pub struct Pooler {
    _daemon: Daemon,
    port: Port,
}

impl Pooler {
    /// Starts pgbouncer for the server on `server_port`. `ignored` sets `ignore_startup_parameters`.
    pub async fn start(server_port: u16, user: &str, password: &str, ignored: &str) -> Result<Self> {
        Self::launch(server_port, user, password, &format!("ignore_startup_parameters = {ignored}")).await
    }

    /// Starts pgbouncer with at most `size` server connections for each database.
    pub async fn with_size(server_port: u16, user: &str, password: &str, size: usize) -> Result<Self> {
        Self::launch(server_port, user, password, &format!("default_pool_size = {size}")).await
    }

    async fn launch(server_port: u16, user: &str, password: &str, setting: &str) -> Result<Self> {
        let program = binaries::pgbouncer().context("find pgbouncer: run `cargo xtask install`")?;
        let work_dir = WorkDir::create("pgbouncer", Account::find("postgres")?)?;
        let port = Port::free()?;
        let users = work_dir.write("users", &format!("\"{user}\" \"{password}\"\n"))?;
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={server_port}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {}\nunix_socket_dir =\nauth_type = trust\nauth_file = {}\npool_mode = transaction\n\
             server_round_robin = 1\n{setting}\n",
            port.number(),
            users.display()
        );
        let settings = work_dir.write("pgbouncer.ini", &settings)?;
        let mut command = Command::new(program);
        command.arg(settings);
        let mut daemon = Daemon::start(command, work_dir)?;
        daemon.wait_listening(&port).await?;
        Ok(Self { _daemon: daemon, port })
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port.number()
    }
}
