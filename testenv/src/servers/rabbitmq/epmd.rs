//! The Erlang port mapper, through which RabbitMQ nodes and tools find each other.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::install::binaries;
use crate::process::{Account, Daemon, Port, WorkDir};

/// A private port mapper. Without it, Erlang would start one that outlives the test.
#[derive(Debug)]
pub(crate) struct Epmd {
    _daemon: Daemon,
    port: Port,
}

impl Epmd {
    /// Starts the port mapper that belongs to the RabbitMQ installation in `rabbitmq_bin`.
    pub(crate) async fn start(rabbitmq_bin: &Path, account: Account) -> Result<Self> {
        let program = binaries::erlang_program(rabbitmq_bin, "epmd").context("find epmd: install Erlang")?;
        let port = Port::free()?;
        let mut command = Command::new(program);
        command
            .env_clear()
            .env("ERL_EPMD_PORT", port.number().to_string())
            .env("ERL_EPMD_ADDRESS", "127.0.0.1");
        let mut daemon = Daemon::start(command, WorkDir::create("epmd", account)?)?;
        daemon.wait_listening(&port).await?;
        Ok(Self { _daemon: daemon, port })
    }

    /// The port on 127.0.0.1.
    pub(crate) fn port(&self) -> u16 {
        self.port.number()
    }
}
