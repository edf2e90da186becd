//! A private PostgreSQL server that keeps its port across restarts.

mod data_folder;
mod options;
mod scram;
pub mod sql;

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::install::permission;
use crate::process::account::Account;
use crate::process::children;
use crate::process::port::Port;
use crate::process::work_dir::{WorkDir, last_lines};
use crate::servers::postgres::sql::Sql;
use crate::servers::{economy, url};
use crate::tls::Certificates;
use crate::{LIMIT, Versions, eventually};

pub use options::{PostgresOptions, Tls};
pub use scram::fast_password;

/// The superuser's name. Over TCP, every role authenticates with SCRAM.
pub const SUPERUSER: &str = "postgres";
/// The password of [`SUPERUSER`].
pub const SUPERUSER_PASSWORD: &str = "superuser-secret";

/// How a server is stopped: <https://www.postgresql.org/docs/current/server-shutdown.html>.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// SIGTERM: waits for all clients to disconnect.
    Smart,
    /// SIGINT: disconnects clients, lets walsenders finish and writes a checkpoint.
    Fast,
    /// SIGQUIT: exits at once. The next start runs crash recovery.
    Immediate,
}

/// A running (or stopped) private server. Dropping it ends the server and removes its folder.
#[derive(Debug)]
pub struct Postgres {
    bin: PathBuf,
    port: Port,
    certificates: Option<Certificates>,
    postmaster: Option<Child>,
    work_dir: WorkDir,
}

impl Postgres {
    /// Creates a new cluster and starts the server.
    pub async fn start(options: PostgresOptions) -> Result<Self> {
        permission::check_use("PostgreSQL")?;
        let bin = match &options.bin {
            Some(bin) => bin.clone(),
            None => Versions::selected()?.postgres_bin()?,
        };
        let work_dir = WorkDir::create_in(&economy::parent_folder(), "postgres", Account::find("postgres")?)?;
        let certificates = match options.tls {
            Tls::Off => None,
            Tls::Offered | Tls::Required => Some(Certificates::create(&work_dir)?),
        };
        let mut server = Self { bin, port: Port::free()?, certificates, postmaster: None, work_dir };
        server.make_data_folder().await?;
        server.work_dir.write("data/pg_hba.conf", &options.access())?;
        let lines = options.lines(server.port(), server.work_dir.folder(), server.certificates());
        server.configure(&lines)?;
        server.start_again().await?;
        Ok(server)
    }

    /// Copies the running server with `pg_basebackup`. The copy has its own port and is not started.
    pub async fn base_backup(&self) -> Result<Self> {
        let work_dir = WorkDir::create_in(&economy::parent_folder(), "postgres", self.work_dir.account)?;
        let (bin, certificates) = (self.bin.clone(), self.certificates.clone());
        let copy = Self { bin, port: Port::free()?, certificates, postmaster: None, work_dir };
        let mut command = copy.program("pg_basebackup");
        command.args(["--checkpoint=fast", "--no-sync", "--dbname", &self.socket("postgres")]);
        command.arg("--pgdata").arg(copy.data_folder());
        tokio::task::spawn_blocking(move || crate::process::run(&mut command)).await??;
        let sockets = copy.socket_folder().display().to_string();
        copy.configure(&[("port", copy.port().to_string()), ("unix_socket_directories", sockets)])?;
        Ok(copy)
    }

    /// The data directory.
    pub fn data_folder(&self) -> PathBuf {
        self.work_dir.folder().join("data")
    }

    /// The URL of `database` for `user`.
    pub fn url(&self, user: &str, password: &str, database: &str) -> String {
        url::postgres(user, password, self.port(), database)
    }

    /// The URL of `database` for the superuser.
    pub fn admin_url(&self, database: &str) -> String {
        self.url(SUPERUSER, SUPERUSER_PASSWORD, database)
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// The directory of the Unix socket, which uses `trust` authentication.
    pub fn socket_folder(&self) -> &Path {
        self.work_dir.folder()
    }

    /// The folder of the server's programs.
    pub fn bin(&self) -> &Path {
        &self.bin
    }

    /// The certificates, if it was started with TLS.
    pub fn certificates(&self) -> Option<&Certificates> {
        self.certificates.as_ref()
    }

    /// The postmaster's process id, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.postmaster.as_ref().map(Child::id)
    }

    /// The log file, which is kept across restarts.
    pub fn log_path(&self) -> PathBuf {
        self.work_dir.folder().join("postgres.log")
    }

    /// The log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Connects as the superuser over the Unix socket, which works even if the server requires TLS.
    pub async fn connect(&self, database: &str) -> Result<Sql> {
        Sql::connect(&self.socket(database)).await
    }

    /// Creates an empty database.
    pub async fn create_database(&self, name: &str) -> Result<()> {
        let sql = self.connect("postgres").await?;
        sql.batch_execute(&format!("create database \"{name}\""))
            .await
            .with_context(|| format!("create database {name}"))
    }

    /// Terminates every walsender and returns how many there were.
    pub async fn terminate_walsenders(&self) -> Result<usize> {
        let sql = self.connect("postgres").await?;
        let ended = sql
            .query("select pg_terminate_backend(pid) from pg_stat_replication", &[])
            .await
            .context("terminate walsenders")?;
        Ok(ended.len())
    }

    /// Appends settings to `postgresql.conf`. They apply after [`Self::reload`] or a restart.
    pub fn configure(&self, settings: &[(impl AsRef<str>, impl AsRef<str>)]) -> Result<()> {
        use std::io::Write as _;
        let path = self.work_dir.folder().join("data/postgresql.conf");
        let mut file = fs::OpenOptions::new().append(true).open(&path).context("open postgresql.conf")?;
        for (name, value) in settings {
            writeln!(file, "{} = '{}'", name.as_ref(), value.as_ref().replace('\'', "''"))
                .context("write postgresql.conf")?;
        }
        Ok(())
    }

    /// Writes a file owned by the server's user. Use the prefix `data/` for the data directory.
    pub fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        self.work_dir.write(name, text)
    }

    /// Signals the server to reload its configuration.
    pub fn reload(&self) -> Result<()> {
        kill(self.running()?, Signal::SIGHUP).context("reload Postgres")
    }

    /// Starts the stopped server on its port, and waits until it answers.
    pub async fn start_again(&mut self) -> Result<()> {
        if self.postmaster.is_some() {
            bail!("start Postgres: it is running");
        }
        let log =
            fs::OpenOptions::new().create(true).append(true).open(self.log_path()).context("open the log")?;
        let mut command = self.program("postgres");
        command
            .envs(economy::postgres_variable())
            .arg("-D")
            .arg(self.data_folder())
            .stdout(log.try_clone().context("share the log")?)
            .stderr(log)
            .process_group(0);
        let postmaster = command.spawn().context("start postgres")?;
        self.work_dir.guard.watch("QUIT", postmaster.id().cast_signed())?;
        self.postmaster = Some(postmaster);
        let socket = self.socket("postgres");
        let answers = eventually("Postgres to answer", LIMIT, async || {
            if let Some(status) = self.postmaster.as_mut().map(Child::try_wait).transpose()?.flatten() {
                self.postmaster = None;
                bail!("postgres ended with {status}");
            }
            Ok(Sql::connect(&socket).await.ok())
        });
        let answers = answers.await.map(drop);
        answers.with_context(|| format!("start Postgres; its log ends:\n{}", last_lines(&self.log())))
    }

    /// Stops the server and returns how long the shutdown took. Fails after [`LIMIT`].
    pub async fn stop(&mut self, mode: Stop) -> Result<Duration> {
        self.stop_within(mode, LIMIT).await
    }

    /// Like [`Self::stop`], with a custom timeout.
    pub async fn stop_within(&mut self, mode: Stop, limit: Duration) -> Result<Duration> {
        let started = Instant::now();
        self.signal_stop(mode)?;
        self.wait_stopped(limit).await.with_context(|| format!("stop Postgres ({mode:?})"))?;
        Ok(started.elapsed())
    }

    /// Requests a shutdown. Use [`Self::wait_stopped`] to wait for it.
    pub fn signal_stop(&self, mode: Stop) -> Result<()> {
        let signal = match mode {
            Stop::Smart => Signal::SIGTERM,
            Stop::Fast => Signal::SIGINT,
            Stop::Immediate => Signal::SIGQUIT,
        };
        kill(self.running()?, signal).context("tell Postgres to stop")
    }

    /// Waits for the postmaster to exit.
    pub async fn wait_stopped(&mut self, limit: Duration) -> Result<()> {
        let postmaster = self.postmaster.as_mut().context("wait for a server that is not running")?;
        eventually("Postgres to be gone", limit, async || Ok(postmaster.try_wait()?)).await?;
        self.postmaster = None;
        self.work_dir.guard.unwatch()
    }

    /// Stops the server and starts it again.
    pub async fn restart(&mut self, mode: Stop) -> Result<()> {
        self.stop(mode).await?;
        self.start_again().await
    }

    /// Kills all server processes. The operating system's cache survives, and [`Self::start_again`] runs
    /// crash recovery.
    pub async fn sigkill(&mut self) -> Result<()> {
        let postmaster = self.running()?;
        // Freeze the postmaster first. A backend forked after the listing would survive and prevent a
        // restart.
        kill(postmaster, Signal::SIGSTOP).context("stop the postmaster")?;
        eventually("the postmaster to be frozen", LIMIT, async || {
            Ok(children::is_stopped(postmaster).then_some(()))
        })
        .await?;
        // Kill the postmaster before its children, or it would clean up after them.
        let backends = children::of(postmaster)?;
        kill(postmaster, Signal::SIGKILL).context("kill the postmaster")?;
        for &pid in &backends {
            // The process may already have exited.
            let _ = kill(pid, Signal::SIGKILL);
        }
        self.wait_stopped(LIMIT).await?;
        eventually("Postgres' processes to be gone", LIMIT, async || {
            Ok(backends.iter().all(|&pid| children::is_gone(pid)).then_some(()))
        })
        .await
    }

    /// Kills the checkpointer, which makes the postmaster restart all backends. Returns when recovery has
    /// finished.
    pub async fn crash(&self) -> Result<()> {
        let checkpointer = async || -> Result<i32> {
            let query = "select pid from pg_stat_activity where backend_type = 'checkpointer'";
            let row = self.connect("postgres").await?.query_one(query, &[]).await;
            Ok(row.context("find the checkpointer")?.get(0))
        };
        let pid = checkpointer().await?;
        kill(Pid::from_raw(pid), Signal::SIGKILL).context("kill the checkpointer")?;
        eventually("Postgres to recover from its crash", LIMIT, async || {
            // Connections are refused during recovery.
            Ok(checkpointer().await.ok().filter(|other| *other != pid).map(drop))
        })
        .await
    }

    /// The connection string for the superuser through the Unix socket, which needs no password.
    pub fn socket(&self, database: &str) -> String {
        let (folder, port) = (self.socket_folder().display(), self.port());
        format!("host='{folder}' port={port} user='{SUPERUSER}' dbname='{database}'")
    }

    fn running(&self) -> Result<Pid> {
        let postmaster = self.postmaster.as_ref().context("reach Postgres: it is not running")?;
        Ok(Pid::from_raw(postmaster.id().cast_signed()))
    }

    /// A command that runs one of this server's programs, such as `pg_ctl`, as the server's user.
    pub fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin.join(name));
        command
            .current_dir(self.work_dir.folder())
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("LC_ALL", "C")
            // Tests can get German messages by setting `lc_messages = 'C.UTF-8'`, if the system has that locale.
            .env("LANGUAGE", "de")
            .stdin(Stdio::null());
        self.work_dir.account.run(&mut command);
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.work_dir.guard.release();
        if let Some(mut postmaster) = self.postmaster.take() {
            // Reap the process, or the watchdog would keep waiting for the zombie.
            let _ = postmaster.wait();
        }
    }
}
