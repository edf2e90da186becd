//! A private network in which a process can have a [`Host`] of its own.
//!
//! On loopback, the kernel closes the sockets of a killed process, and a proxy answers TCP keepalives. A host has its own
//! TCP stack instead, so it can vanish without a trace.
//!
//! [`Network::isolate`] repeats the current test in a new network namespace. The test starts its servers there as usual, and
//! each host is a further namespace with a link to it. None of them has a route to the outside, and the machine's own
//! interfaces and firewall are never changed.

mod host;

use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Uid;

use crate::install::Tool;
use crate::process::run;
use crate::process::worker::Worker;
use crate::{eventually, lack};

pub use host::Host;

/// The address at which a host reaches the test's loopback ports. All addresses are reserved for documentation (RFC 5737).
pub const SERVERS: &str = "192.0.2.1";
/// An IPv6 address to which a host has a route, but which never answers.
pub const SILENT: &str = "2001:db8::1";

/// The variable that marks the repetition of a test. Its value names the network namespace of the first process.
const OUTER_NAMESPACE: &str = "TESTENV_OUTER_NAMESPACE";
const TEST_LIMIT: Duration = Duration::from_mins(20);

/// The network of the current test.
#[derive(Debug)]
pub struct Network {
    next_host: AtomicU8,
}

impl Network {
    /// Runs `test` in a private network. The calling test function starts again in a new process, so it should only install
    /// the servers that it needs before this call.
    pub async fn isolate(test: impl AsyncFnOnce(&Self) -> Result<()>) -> Result<()> {
        lack::require(run(unshare().arg("true")).is_ok(), lack::NAMESPACES)?;
        Tool::NETWORK.require()?;
        let namespace = std::fs::read_link("/proc/self/ns/net").context("identify the network namespace")?;
        if std::env::var_os(OUTER_NAMESPACE).is_none_or(|outer| outer == namespace) {
            let mut command = unshare();
            command.env(OUTER_NAMESPACE, namespace);
            return repeat_test(command).await;
        }
        let script = format!(
            "ip link set lo up
             echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
             nft 'add table servers
               add chain servers prerouting {{ type nat hook prerouting priority -100; }}
               add rule servers prerouting ip daddr {SERVERS} dnat to 127.0.0.1'"
        );
        run_script(Command::new("sh"), &script)?;
        Box::pin(test(&Self { next_host: AtomicU8::new(2) })).await
    }

    /// Adds a host.
    pub async fn host(&self) -> Result<Host> {
        Host::start(self.next_host.fetch_add(1, Ordering::Relaxed)).await
    }
}

/// A command that runs its further arguments in a new network namespace, with the right to configure it.
fn unshare() -> Command {
    let mut command = Command::new("unshare");
    if !Uid::effective().is_root() {
        command.args(["--map-current-user", "--keep-caps"]);
    }
    command.args(["--net", "--mount"]);
    command
}

/// Runs the current test under `launcher`, and prints its output.
async fn repeat_test(mut launcher: Command) -> Result<()> {
    // The test harness names each thread after its test.
    let name = std::thread::current().name().context("find the name of the test")?.to_owned();
    launcher.arg(std::env::current_exe()?).args([&name, "--exact", "--nocapture"]);
    let mut process = Worker::start(launcher)?;
    let status = eventually("the test to end", TEST_LIMIT, async || process.status()).await;
    let summary = process.wait_log("test result:", Duration::from_secs(5)).await;
    // The prefix keeps the test runner from reading these lines as results.
    for line in process.log() {
        println!("> {line}");
    }
    ensure!(status?.success() && summary?.contains(" 1 passed"), "{name} has failed in its network");
    Ok(())
}

/// Runs a script with `shell`, and stops at the first error.
fn run_script(mut shell: Command, script: &str) -> Result<()> {
    run(shell.args(["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin\n{script}")]))
}
