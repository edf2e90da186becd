//! Builds and runs `postrider` command lines.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::timeout;

use super::{Relay, Usage};
use crate::install::{binaries, temporary};
use crate::process::guard::Guard;
use crate::process::log::Log;
use crate::process::seed;
use crate::source::Source;

const PREFIX: &str = "POSTRIDER_";
/// The variables that the binary inherits. None of them configures it.
const INHERITED: [&str; 5] = ["PATH", "TMPDIR", "LD_LIBRARY_PATH", "LLVM_PROFILE_FILE", "RUST_BACKTRACE"];
const COMMAND_LIMIT: Duration = Duration::from_secs(120);

/// The `postrider` binary with a configuration. It ignores the user's variables and home directory.
#[derive(Clone, Debug)]
pub struct Program {
    path: PathBuf,
    environment: BTreeMap<String, OsString>,
    arguments: Vec<OsString>,
}

/// The exit code and output of a finished command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    /// The exit code, or `None` if a signal killed the process.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

/// The result of [`Program::measure`].
#[derive(Clone, Debug)]
pub struct Measured {
    /// The exit code, or `None` if a signal killed the process.
    pub code: Option<i32>,
    /// The bytes of the standard output.
    pub printed: u64,
    /// The standard error.
    pub stderr: String,
    /// The usage shortly before the process ended.
    pub usage: Usage,
}

impl Program {
    /// Uses the binary at `path`, with its HTTP server on any free port.
    pub fn new(path: impl AsRef<Path>) -> Self {
        let program =
            Self { path: path.as_ref().to_owned(), environment: BTreeMap::new(), arguments: Vec::new() };
        program.set("http.listen", "127.0.0.1:0")
    }

    /// Sets a configuration key, such as `postgres.url`, through the environment.
    #[must_use]
    pub fn set(self, key: &str, value: impl Into<OsString>) -> Self {
        self.env(&variable(key), value)
    }

    /// Removes a key that [`Self::set`] has set.
    #[must_use]
    pub fn unset(mut self, key: &str) -> Self {
        self.environment.remove(&variable(key));
        self
    }

    /// Sets an environment variable by its full name.
    #[must_use]
    pub fn env(mut self, name: &str, value: impl Into<OsString>) -> Self {
        self.environment.insert(name.to_owned(), value.into());
        self
    }

    /// Adds an argument before the command, such as `--config`.
    #[must_use]
    pub fn argument(mut self, argument: impl Into<OsString>) -> Self {
        self.arguments.push(argument.into());
        self
    }

    /// Runs the binary in a session of its own, if `setsid` is installed.
    ///
    /// Linux divides CPU time among sessions first (see "autogroup" in sched(7)). On a busy machine, a relay that shares its
    /// session with all tests and compilers can miss a timeout of a few seconds.
    #[must_use]
    pub fn in_own_session(self) -> Self {
        if binaries::on_path("setsid") { self.launched_by(&Command::new("setsid")) } else { self }
    }

    /// Runs the binary through the program and the arguments of `launcher`, which must replace itself with it.
    pub(crate) fn launched_by(mut self, launcher: &Command) -> Self {
        let binary = std::mem::replace(&mut self.path, launcher.get_program().into());
        self.arguments.splice(..0, launcher.get_args().map(OsString::from).chain([binary.into()]));
        self
    }

    /// Starts `postrider run` without waiting for it to become ready.
    pub fn run(&self) -> Result<Relay> {
        self.start(&["run"])
    }

    /// Starts any long-running command in the background.
    pub fn start(&self, arguments: &[&str]) -> Result<Relay> {
        let folder = temporary::folder().join(format!("postrider-relay-{:016x}", seed::random()));
        std::fs::create_dir(&folder).with_context(|| format!("create {}", folder.display()))?;
        let mut guard = Guard::start(&folder)?;
        let mut command = self.command(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("start {}", self.path.display()))?;
        guard.watch("KILL", child.id().cast_signed())?;
        let log = Log::follow(&mut child)?;
        Ok(Relay { child, guard, log, folder })
    }

    /// Runs a command to completion, with a timeout of two minutes.
    pub async fn output(&self, arguments: &[&str]) -> Result<Output> {
        let mut command = tokio::process::Command::from(self.command(arguments));
        command.stdin(Stdio::null()).kill_on_drop(true);
        let what = || format!("run postrider {}", arguments.join(" "));
        let output = timeout(COMMAND_LIMIT, command.output()).await.with_context(what)?.with_context(what)?;
        Ok(Output {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs a command that must succeed and returns its stdout.
    pub async fn expect(&self, arguments: &[&str]) -> Result<String> {
        let output = self.output(arguments).await?;
        if output.code != Some(0) {
            bail!("run postrider {}: {output}", arguments.join(" "));
        }
        Ok(output.stdout)
    }

    /// Runs a command until it ends, or until `stop` does, and samples its usage. Its stdout is only counted.
    pub async fn measure(
        &self,
        arguments: &[&str],
        stop: impl Future<Output = Result<()>>,
    ) -> Result<Measured> {
        let mut command = tokio::process::Command::from(self.command(arguments));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("start {}", self.path.display()))?;
        let (pid, mut stdout) = child.id().zip(child.stdout.take()).context("find the process")?;
        let (mut usage, mut sink) = (Usage::of(pid)?, tokio::io::sink());
        let mut ended = pin!(async {
            tokio::try_join!(tokio::io::copy(&mut stdout, &mut sink), child.wait_with_output())
        });
        let mut stop = pin!(async {
            stop.await?;
            kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM)?;
            std::future::pending::<Result<()>>().await
        });
        let mut samples = tokio::time::interval(Duration::from_millis(2));
        let (printed, output) = loop {
            tokio::select! {
                result = &mut ended => break result.with_context(|| format!("run postrider {}", arguments.join(" ")))?,
                result = &mut stop => result?,
                _ = samples.tick() => usage = Usage::of(pid).unwrap_or(usage),
            }
        };
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        Ok(Measured { code: output.status.code(), printed, stderr, usage })
    }

    /// Builds the command without starting it. An `init` that names no source gets [`Source::selected`].
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.path);
        for (name, _) in std::env::vars_os() {
            if !INHERITED.iter().any(|inherited| name == *inherited) {
                command.env_remove(name);
            }
        }
        // Without this variable, the relay would look up the user's home directory, and read libpq's files there.
        command.env("HOME", "/nonexistent");
        command.envs(&self.environment).args(&self.arguments).args(arguments);
        if arguments.first() == Some(&"init")
            && !arguments.iter().any(|flag| ["--source", "--inbox"].contains(flag))
        {
            command.args(&Source::selected().init_arguments()[1..]);
        }
        command
    }
}

/// The environment variable for a configuration key.
fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', "_").to_uppercase())
}

impl std::fmt::Display for Output {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.code {
            Some(code) => writeln!(f, "exit code {code}")?,
            None => writeln!(f, "ended by a signal")?,
        }
        write!(f, "{}{}", self.stdout, self.stderr)
    }
}
