//! Administers a RabbitMQ node with `rabbitmqctl` or by evaluating Erlang expressions in it.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use crate::install::binaries;
use crate::process::account::Account;
use crate::process::seed;

/// The acting user that the broker logs for administrative changes.
const ACTOR: &str = "testenv";
/// Keeps idle Erlang schedulers from spinning, because many VMs share few cores.
const NO_BUSY_WAIT: &str = "+sbwt none +sbwtdcpu none +sbwtdio none";

/// Administration access to a node. Prefer [`Self::eval`], because each `rabbitmqctl` call uses over a second
/// of CPU.
#[derive(Clone, Debug)]
pub struct Ctl(Tool);

#[derive(Clone, Debug)]
enum Tool {
    Private(PrivateTool),
    /// The tool inside the container of this name.
    Container(String),
}

/// The settings that the command-line tools need to reach a private node.
#[derive(Clone, Debug)]
pub(crate) struct PrivateTool {
    pub(crate) program: PathBuf,
    /// The directory that contains the Erlang cookie.
    pub(crate) folder: PathBuf,
    pub(crate) account: Account,
    pub(crate) node: String,
    pub(crate) epmd_port: u16,
}

impl Ctl {
    /// Runs `rabbitmqctl` and returns its stdout. On failure the error contains its output.
    pub async fn run(&self, arguments: &[&str]) -> Result<String> {
        self.run_program("rabbitmqctl", arguments).await
    }

    /// Like [`Self::run`] for another tool, such as `rabbitmq-queues`.
    pub async fn run_program(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let mut command = match &self.0 {
            Tool::Private(tool) => tool.command(program),
            Tool::Container(name) => {
                let mut command = Command::new("docker");
                command.args(["exec", name, program]).stdin(Stdio::null());
                command
            }
        };
        command.arg("--quiet").args(arguments);
        let call = arguments.join(" ");
        let done = tokio::task::spawn_blocking(move || command.output())
            .await
            .context("wait for RabbitMQ's tool")?;
        let done = done.with_context(|| format!("start {program}"))?;
        let printed = String::from_utf8_lossy(&done.stdout).into_owned();
        if !done.status.success() {
            bail!("run {program} {call}: {printed}{}", String::from_utf8_lossy(&done.stderr));
        }
        Ok(printed)
    }

    /// Evaluates an Erlang expression in the node and returns the printed value. The expression must end with
    /// a period.
    pub async fn eval(&self, expression: &str) -> Result<String> {
        let erl_call = match &self.0 {
            Tool::Private(tool) => Some(tool).zip(binaries::erlang_program(tool.bin(), "erl_call")),
            Tool::Container(_) => None,
        };
        let Some((tool, program)) = erl_call else {
            return self.run(&["eval", expression]).await;
        };
        let mut command = Command::new(program);
        tool.environment(&mut command);
        // Concurrent calls need distinct node names.
        let name = format!("call{:x}", seed::random());
        command.args(["-e", "-h", &name, "-n", &tool.node]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = tokio::process::Command::from(command).spawn().context("start erl_call")?;
        child
            .stdin
            .take()
            .context("write to erl_call")?
            .write_all(format!("{expression}\n").as_bytes())
            .await?;
        let done = child.wait_with_output().await.context("wait for erl_call")?;
        let printed = String::from_utf8_lossy(&done.stdout).into_owned();
        let value = printed.strip_prefix("{ok, ").and_then(|value| value.strip_suffix('}'));
        let why = || format!("evaluate {expression} {printed}{}", String::from_utf8_lossy(&done.stderr));
        Ok(value.with_context(why)?.to_owned())
    }

    /// Calls an internal RabbitMQ function and checks that it returns `ok`.
    async fn call(&self, function: &str, arguments: &[&str]) -> Result<()> {
        // Byte lists need no escaping, whatever characters the arguments contain.
        let arguments: Vec<_> = arguments.iter().map(|text| format!("<<{}>>", bytes(text))).collect();
        let answer = self.eval(&format!("{function}({}).", arguments.join(","))).await?;
        ensure!(answer.trim() == "ok", "call {function}: {answer}");
        Ok(())
    }

    /// Adds a user without permissions.
    pub async fn add_user(&self, user: &str, password: &str) -> Result<()> {
        self.call("rabbit_auth_backend_internal:add_user", &[user, password, ACTOR]).await
    }

    /// Adds a vhost without granting access to it.
    pub async fn add_vhost(&self, vhost: &str) -> Result<()> {
        self.call("rabbit_vhost:add", &[vhost, ACTOR]).await
    }

    /// Sets a user's configure, write and read patterns in a vhost.
    pub async fn set_permissions(&self, vhost: &str, user: &str, patterns: [&str; 3]) -> Result<()> {
        let [configure, write, read] = patterns;
        let arguments = [user, vhost, configure, write, read, ACTOR];
        self.call("rabbit_auth_backend_internal:set_permissions", &arguments).await
    }

    /// Closes every client connection of this node with code 320 and this reason.
    pub async fn close_all_connections(&self, reason: &str) -> Result<()> {
        // `connections()` asks only running nodes, and a node accepts connections before it counts as running.
        let all = "rabbit_networking:local_connections()";
        // The call exits if its connection ends for another reason first.
        let close =
            format!("try rabbit_networking:close_connections([Pid], {reason:?}) catch exit:_ -> ok end");
        self.eval(&format!("lists:foreach(fun(Pid) -> {close} end, {all}).")).await.map(drop)
    }

    /// The tool of a private node.
    pub(crate) fn private(tool: PrivateTool) -> Self {
        Self(Tool::Private(tool))
    }

    /// The tool inside the container `name`.
    pub(crate) fn container(name: &str) -> Self {
        Self(Tool::Container(name.to_owned()))
    }

    /// Serializes the settings for another process.
    pub(crate) fn to_json(&self) -> Value {
        match &self.0 {
            Tool::Container(name) => json!({ "container": name }),
            Tool::Private(tool) => json!({
                "program": tool.program,
                "folder": tool.folder,
                "node": tool.node,
                "epmd_port": tool.epmd_port,
            }),
        }
    }

    /// The inverse of [`Self::to_json`].
    pub(crate) fn from_json(found: &Value) -> Result<Self> {
        let text = |key: &str| found[key].as_str().with_context(|| format!("read {key}"));
        if let Ok(name) = text("container") {
            return Ok(Self::container(name));
        }
        let port = found["epmd_port"].as_u64().and_then(|port| u16::try_from(port).ok());
        Ok(Self::private(PrivateTool {
            program: PathBuf::from(text("program")?),
            folder: PathBuf::from(text("folder")?),
            account: Account::find("rabbitmq")?,
            node: text("node")?.to_owned(),
            epmd_port: port.context("read epmd_port")?,
        }))
    }
}

impl PrivateTool {
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.program.with_file_name(program));
        self.environment(&mut command);
        command.args(["--node", &self.node]);
        command
    }

    fn bin(&self) -> &Path {
        self.program.parent().expect("the program path includes a directory")
    }

    /// Sets the environment for the node and its tools. Only PATH is inherited, with the node's Erlang first.
    pub(crate) fn environment(&self, command: &mut Command) {
        let erlang = binaries::erlang_root(self.bin()).map(|root| root.join("bin"));
        let path = std::env::join_paths(erlang.into_iter().chain(binaries::path()));
        command
            .current_dir(&self.folder)
            .env_clear()
            .envs(path.map(|path| ("PATH", path)))
            .env("HOME", &self.folder)
            .env("ERL_FLAGS", NO_BUSY_WAIT)
            // The tools of RabbitMQ 4 overwrite `ERL_FLAGS`.
            .env("RABBITMQ_CTL_ERL_ARGS", NO_BUSY_WAIT)
            .env("LANG", "C.UTF-8")
            .env("ERL_EPMD_PORT", self.epmd_port.to_string())
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            // Ignore the system's rabbitmq-env.conf.
            .env("RABBITMQ_CONF_ENV_FILE", self.folder.join("environment"))
            // The default range allows only eleven concurrent calls on the whole machine.
            .env("RABBITMQ_CTL_DIST_PORT_MAX", "35999")
            .stdin(Stdio::null());
        self.account.run(command);
    }
}

/// Formats `text` as the contents of an Erlang binary literal.
fn bytes(text: &str) -> String {
    text.bytes().map(|byte| byte.to_string()).collect::<Vec<_>>().join(",")
}
