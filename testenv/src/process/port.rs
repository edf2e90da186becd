//! Reserves loopback ports across server restarts.
//!
//! The range is below the kernel's ephemeral ports. Otherwise a client that retries a closed port could be
//! assigned that same port and connect to itself. It also avoids the ports from 35672 that RabbitMQ's tools
//! use.

use std::fs::{self, File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, bail};
use fastrand::Rng;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::Uid;
use socket2::{Domain, Socket, Type};

use crate::install::temporary;
use crate::process::seed;

const RANGE: RangeInclusive<u16> = 20_000..=31_999;
const TRIES: usize = 1_000;

/// A port on 127.0.0.1 that is reserved among test processes until it is dropped.
#[derive(Debug)]
pub struct Port {
    number: u16,
    /// The kernel releases this lock if the process is killed.
    _claim: Flock<File>,
}

impl Port {
    /// Claims a free port.
    pub fn free() -> Result<Self> {
        let folder = temporary::folder().join(format!("postrider-ports-{}", Uid::effective()));
        fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
        let mut choice = Rng::with_seed(seed::random());
        for _ in 0..TRIES {
            let number = choice.u16(RANGE);
            let path = folder.join(number.to_string());
            let file = OpenOptions::new().create(true).append(true).open(&path);
            let file = file.with_context(|| format!("open {}", path.display()))?;
            let Ok(claim) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else { continue };
            if is_unused(number) {
                return Ok(Self { number, _claim: claim });
            }
        }
        bail!("find a free port between {} and {}", RANGE.start(), RANGE.end());
    }

    /// The port number.
    pub fn number(&self) -> u16 {
        self.number
    }
}

/// Whether a server could listen on this port.
///
/// The probe binds but does not listen. A process that another thread is starting holds a copy of every socket
/// until it calls `exec`, and a listening copy would make the server's own `bind` fail.
pub(crate) fn is_unused(number: u16) -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, number));
    let probe = Socket::new(Domain::IPV4, Type::STREAM, None);
    probe.is_ok_and(|probe| probe.set_reuse_address(true).is_ok() && probe.bind(&address.into()).is_ok())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::Command;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn a_free_port_can_be_bound_while_other_threads_start_processes() {
        let done = AtomicBool::new(false);
        let refused = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    Command::new("true").status().unwrap();
                }
            });
            let bind = |port: Port| TcpListener::bind(("127.0.0.1", port.number())).map(drop);
            let refused = (0..3_000).filter(|_| !Port::free().is_ok_and(|port| bind(port).is_ok())).count();
            done.store(true, Ordering::Relaxed);
            refused
        });
        assert_eq!(refused, 0);
    }

    #[test]
    fn a_port_with_a_listener_is_in_use() {
        let port = Port::free().unwrap();
        let _listener = TcpListener::bind(("127.0.0.1", port.number())).unwrap();
        assert!(!is_unused(port.number()));
    }
}
