//! A file lock that serializes installations across processes.

use std::fs::{File, OpenOptions};

use anyhow::{Context as _, Result};
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::Uid;

use crate::temporary;

/// An exclusive lock among the current user's processes. It is released on drop.
#[derive(Debug)]
pub struct Lock {
    _file: Flock<File>,
}

impl Lock {
    /// Waits until no other process has the lock of this name.
    pub fn take(name: &str) -> Result<Self> {
        let path = temporary::folder().join(format!("{name}-{}.lock", Uid::effective()));
        let file = OpenOptions::new().create(true).append(true).open(&path);
        let file = file.with_context(|| format!("open {}", path.display()))?;
        let file = Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, error)| error);
        Ok(Self { _file: file.with_context(|| format!("wait for {}", path.display()))? })
    }
}
