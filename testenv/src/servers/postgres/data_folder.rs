//! Creates data directories. A process runs `initdb` once per server version and copies the result, which is
//! several times cheaper.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tokio::sync::Mutex;

use super::{Postgres, SUPERUSER, SUPERUSER_PASSWORD, fast_password};
use crate::install::FIRST_TIER;
use crate::process::seed;
use crate::process::work_dir::WorkDir;

/// The result of `initdb` for each directory of server programs. Watchdogs remove them when the process exits.
static TEMPLATES: Mutex<BTreeMap<PathBuf, WorkDir>> = Mutex::const_new(BTreeMap::new());

impl Postgres {
    pub(super) async fn make_data_folder(&self) -> Result<()> {
        let mut templates = TEMPLATES.lock().await;
        if let Some(template) = templates.get(&self.bin) {
            copy(&template.folder().join("data"), self.work_dir.folder()).await?;
            return self.change_system_identifier().await;
        }
        self.initdb().await?;
        let template = WorkDir::create("initdb", self.work_dir.account)?;
        copy(&self.data_folder(), template.folder()).await?;
        templates.insert(self.bin.clone(), template);
        // This makes the first cluster start at the same WAL position as the copies.
        self.change_system_identifier().await
    }

    async fn initdb(&self) -> Result<()> {
        // Outside the first tier, drivers of other languages log in as the superuser.
        let password = match std::env::var_os(FIRST_TIER) {
            Some(_) => fast_password(SUPERUSER_PASSWORD),
            None => SUPERUSER_PASSWORD.to_owned(),
        };
        let mut initdb = self.program("initdb");
        initdb.args(["--username", SUPERUSER, "--encoding=UTF8", "--locale=C", "--auth=trust", "--no-sync"]);
        initdb.arg("--pwfile").arg(self.work_dir.write("password", &password)?).arg(self.data_folder());
        run(initdb).await
    }

    /// Makes a copy a cluster of its own, because the relay tells clusters apart by this identifier.
    ///
    /// It is the first field of the control file. `pg_resetwal` then corrects the file's checksum and replaces the
    /// WAL, whose headers repeat the identifier.
    async fn change_system_identifier(&self) -> Result<()> {
        // Like a real identifier, it is a positive `bigint` with 19 digits.
        let identifier = (1 << 62) | (seed::random() >> 2);
        let control = OpenOptions::new().write(true).open(self.data_folder().join("global/pg_control"));
        control
            .and_then(|mut file| file.write_all(&u64::to_ne_bytes(identifier)))
            .context("write pg_control")?;
        let mut reset = self.program("pg_resetwal");
        reset.arg("--force").arg(self.data_folder());
        run(reset).await
    }
}

async fn copy(folder: &Path, into: &Path) -> Result<()> {
    let mut copy = Command::new("cp");
    copy.arg("-a").args([folder, into]);
    run(copy).await
}

async fn run(command: Command) -> Result<()> {
    let what = format!("run {}", command.get_program().display());
    let output = tokio::process::Command::from(command).output().await.context(what.clone())?;
    ensure!(output.status.success(), "{what}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
