//! A single etcd server from conda-forge.

use std::process::Command;

use anyhow::Result;

use crate::install;
use crate::process::{Account, Daemon, Port, WorkDir};

/// A running etcd. Dropping it stops the server.
#[derive(Debug)]
pub struct Etcd {
    _daemon: Daemon,
    client: Port,
    _peer: Port,
}

impl Etcd {
    /// Installs etcd if necessary and starts it on loopback.
    pub async fn start() -> Result<Self> {
        let (client, peer) = (Port::free()?, Port::free()?);
        let [client_url, peer_url] =
            [&client, &peer].map(|port| format!("http://127.0.0.1:{}", port.number()));
        let mut command = Command::new(install::conda("etcd=3.4")?.join("bin/etcd"));
        command.env_clear().args([
            "--listen-client-urls",
            &client_url,
            "--advertise-client-urls",
            &client_url,
        ]);
        command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
        command.arg(format!("--initial-cluster=default={peer_url}"));
        let mut daemon = Daemon::start(command, WorkDir::create("etcd", Account::current())?)?;
        daemon.wait_listening(&client).await?;
        Ok(Self { _daemon: daemon, client, _peer: peer })
    }

    /// The port for clients.
    pub fn port(&self) -> &Port {
        &self.client
    }
}
