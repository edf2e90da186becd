//! A temporary directory for a server's data, logs, sockets and certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::install::temporary;
use crate::process::account::Account;
use crate::process::guard::Guard;
use crate::process::seed;

/// A temporary directory owned by a server's user. It is removed on drop or when this process exits.
#[derive(Debug)]
pub struct WorkDir {
    folder: PathBuf,
    pub(crate) account: Account,
    pub(crate) guard: Guard,
}

impl WorkDir {
    /// Creates a directory that is named after `kind` and owned by `account`.
    pub fn create(kind: &str, account: Account) -> Result<Self> {
        Self::create_in(&temporary::folder(), kind, account)
    }

    /// Like [`Self::create`], but in `parent` instead of the system's temporary directory.
    pub(crate) fn create_in(parent: &Path, kind: &str, account: Account) -> Result<Self> {
        let name = format!("postrider-{kind}-{}-{:016x}", std::process::id(), seed::random());
        let folder = parent.join(name);
        fs::create_dir(&folder).with_context(|| format!("create {}", folder.display()))?;
        let guard = Guard::start(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755))
            .context("make the server's directory readable")?;
        account.own(&folder)?;
        Ok(Self { folder, account, guard })
    }

    /// The path of the directory.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Writes a file that only the server's user can read.
    pub fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.folder.join(name);
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
            .with_context(|| format!("protect {}", path.display()))?;
        self.account.own(&path)?;
        Ok(path)
    }

    /// Creates a subdirectory owned by the server's user.
    pub fn subfolder(&self, name: &str) -> Result<PathBuf> {
        let path = self.folder.join(name);
        fs::create_dir_all(&path).with_context(|| format!("create {}", path.display()))?;
        self.account.own(&path)?;
        Ok(path)
    }
}

/// The end of a log, for an error message.
pub(crate) fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
}
