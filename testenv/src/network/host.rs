//! A network namespace whose link can fail in several ways.
//!
//! Both ends of the link drop packets as they arrive, so the sender's kernel learns nothing about the loss.

use std::process::Command;

use anyhow::{Context as _, Result};

use super::{SERVERS, SILENT, run_script};
use crate::LIMIT;
use crate::process::worker::Worker;
use crate::process::{Account, WorkDir};
use crate::relay::{Program, Relay};

/// A host in a [`super::Network`]. It disappears when this value is dropped and its processes have ended.
#[derive(Debug)]
pub struct Host {
    /// Keeps the namespaces alive.
    keeper: Worker,
    /// The name of the link and of its nftables table, at both ends.
    link: String,
    address: String,
    files: WorkDir,
}

impl Host {
    pub(super) async fn start(number: u8) -> Result<Self> {
        let mut keeper = Command::new("unshare");
        keeper.args(["--net", "--mount", "sh", "-c", "echo started; exec sleep infinity"]);
        let keeper = Worker::start(keeper)?;
        keeper.wait_log("started", LIMIT).await?;
        let files = WorkDir::create("host", Account::current())?;
        let host =
            Self { keeper, link: format!("host{number}"), address: format!("192.0.2.{number}"), files };
        let (link, address, pid) = (&host.link, &host.address, host.keeper.pid());
        let outside = format!(
            "ip link add name {link} type veth peer name {link} netns {pid}
             ip address add {SERVERS} peer {address} dev {link}"
        );
        run_script(Command::new("sh"), &outside)?;
        host.run(&format!("ip link set lo up; ip address add {address} peer {SERVERS} dev {link}"))?;
        host.run_at_both_ends(&format!(
            "ip link set {link} up
             nft 'add table {link}; add chain {link} input {{ type filter hook input priority 0; }}'"
        ))?;
        Ok(host)
    }

    /// Converts the URL of a server to the one that a host must use.
    pub fn url(url: &str) -> String {
        url.replace("127.0.0.1", SERVERS)
    }

    /// Returns `program` as it runs on this host. Its URLs must come from [`Self::url`].
    pub fn program(&self, program: &Program) -> Program {
        program.clone().launched_by(&self.enter()).set("http.listen", format!("{}:0", self.address))
    }

    /// Makes `name` resolve to [`SILENT`] and then to [`SERVERS`] on this host.
    pub fn add_name_with_silent_address(&self, name: &str) -> Result<()> {
        let names = self.files.write("hosts", &format!("{SILENT} {name}\n{SERVERS} {name}\n"))?;
        let (link, names) = (&self.link, names.display());
        self.run(&format!(
            "ip address add 2001:db8::2/64 dev {link} nodad
             ip neighbour add {SILENT} lladdr 02:00:00:00:00:01 dev {link}
             mount --no-mtab --bind '{names}' /etc/hosts"
        ))
    }

    /// Drops all packets and then kills `process`, so that its peers receive neither a FIN nor a reset.
    pub async fn cut_power(&self, process: &mut Relay) -> Result<()> {
        self.drop_packets(&[String::new()])?;
        process.kill().await
    }

    /// Drops the packets between this host and a server's port.
    pub fn cut_path(&self, port: u16) -> Result<()> {
        self.drop_at_port(port, "")
    }

    /// Like [`Self::cut_path`], but lets small packets pass, as a tunnel with a wrong MTU does.
    pub fn drop_large_packets(&self, port: u16) -> Result<()> {
        self.drop_at_port(port, "meta length > 1400")
    }

    /// Like [`Self::cut_path`], but first lets about `bytes` pass in each direction.
    pub fn cut_path_after(&self, port: u16, bytes: u32) -> Result<()> {
        self.drop_at_port(port, &format!("quota over {bytes} bytes"))
    }

    /// Drops the packets of the connections that are open now, as a firewall does that has lost its state.
    pub fn forget_connections(&self) -> Result<()> {
        let sockets = std::fs::read_to_string(format!("/proc/{}/net/tcp", self.keeper.pid()))?;
        let port = |address: &str| u16::from_str_radix(address.rsplit(':').next()?, 16).ok();
        let mut conditions = Vec::new();
        // The fourth field is the state, in which 01 means established.
        for socket in sockets.lines().filter(|socket| socket.split_whitespace().nth(3) == Some("01")) {
            let mut ports = socket.split_whitespace().skip(1).map(port);
            let (local, remote) =
                ports.next().flatten().zip(ports.next().flatten()).context("read a socket")?;
            conditions.push(format!("tcp sport {local} tcp dport {remote}"));
            conditions.push(format!("tcp sport {remote} tcp dport {local}"));
        }
        self.drop_packets(&conditions)
    }

    /// Lets all packets pass again.
    pub fn repair(&self) -> Result<()> {
        self.run_at_both_ends(&format!("nft flush chain {} input", self.link))
    }

    fn drop_at_port(&self, port: u16, condition: &str) -> Result<()> {
        self.drop_packets(&["sport", "dport"].map(|end| format!("tcp {end} {port} {condition}")))
    }

    /// Drops the packets that meet any of these nftables conditions.
    fn drop_packets(&self, conditions: &[String]) -> Result<()> {
        let link = &self.link;
        let rules: Vec<_> = conditions
            .iter()
            .map(|condition| format!("add rule {link} input iifname {link} {condition} drop"))
            .collect();
        self.run_at_both_ends(&format!("nft '{}'", rules.join("; ")))
    }

    fn run_at_both_ends(&self, script: &str) -> Result<()> {
        run_script(Command::new("sh"), script)?;
        self.run(script)
    }

    fn run(&self, script: &str) -> Result<()> {
        let mut shell = self.enter();
        shell.arg("sh");
        run_script(shell, script)
    }

    /// A command that runs its further arguments on this host.
    fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &self.keeper.pid().to_string(), "--"]);
        command
    }
}
