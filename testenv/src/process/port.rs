//! Reserves loopback ports across server restarts.
//!
//! The range is below the kernel's ephemeral ports. Otherwise a client that retries a closed port could be
//! assigned that same port and connect to itself. It also avoids the ports from 35672 that RabbitMQ's tools
//! use.

use std::fs::{self, File, OpenOptions};
use std::net::TcpListener;
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, bail};
use fastrand::Rng;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::Uid;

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
        let folder = std::env::temp_dir().join(format!("postrider-ports-{}", Uid::effective()));
        fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
        let mut choice = Rng::with_seed(seed::random());
        for _ in 0..TRIES {
            let number = choice.u16(RANGE);
            let path = folder.join(number.to_string());
            let file = OpenOptions::new().create(true).append(true).open(&path);
            let file = file.with_context(|| format!("open {}", path.display()))?;
            let Ok(claim) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else { continue };
            if TcpListener::bind(("127.0.0.1", number)).is_ok() {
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
