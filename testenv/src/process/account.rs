//! The operating system user that a server runs as. The servers refuse to run as root.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use nix::unistd::{Uid, User};

/// A uid and gid to switch to, or `None` to run as the current user.
#[derive(Clone, Copy, Debug)]
pub struct Account(Option<(u32, u32)>);

impl Account {
    /// When running as root, looks up the user `name` and falls back to `nobody`. Otherwise returns the
    /// current user.
    pub fn find(name: &str) -> Result<Self> {
        if !Uid::effective().is_root() {
            return Ok(Self(None));
        }
        for candidate in [name, "nobody"] {
            if let Some(user) =
                User::from_name(candidate).with_context(|| format!("look up user {candidate}"))?
            {
                return Ok(Self(Some((user.uid.as_raw(), user.gid.as_raw()))));
            }
        }
        bail!("find an unprivileged user: neither {name} nor nobody exists");
    }

    /// The current user.
    pub fn current() -> Self {
        Self(None)
    }

    /// Whether this is another user than the current one.
    pub fn is_other_user(self) -> bool {
        self.0.is_some()
    }

    /// Makes `command` run as this user.
    pub fn run(self, command: &mut Command) {
        if let Self(Some((uid, gid))) = self {
            command.uid(uid).gid(gid);
        }
    }

    /// Makes this user the owner of `path`.
    pub fn own(self, path: &Path) -> Result<()> {
        if let Self(Some((uid, gid))) = self {
            std::os::unix::fs::chown(path, Some(uid), Some(gid))
                .with_context(|| format!("give {} to user {uid}", path.display()))?;
        }
        Ok(())
    }
}
