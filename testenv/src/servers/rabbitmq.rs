//! A private RabbitMQ node that keeps its ports across restarts.

pub mod cluster;
pub mod ctl;
mod epmd;
mod preload;

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::install::binaries;
use crate::install::versions::{self, Versions};
use crate::process::account::Account;
use crate::process::port::Port;
use crate::process::work_dir::{WorkDir, last_lines};
use crate::process::{children, seed};
use crate::servers::rabbitmq::ctl::{Ctl, PrivateTool};
use crate::servers::rabbitmq::epmd::Epmd;
use crate::servers::{economy, url};
use crate::tls::Certificates;
use crate::{LIMIT, eventually};

/// Binds Erlang distribution to loopback.
const ERL_ARGUMENTS: &str = "-kernel inet_dist_use_interface {127,0,0,1}";

/// The name and password of the default user.
pub const GUEST: &str = "guest";

/// The plugin with the management API.
const MANAGEMENT: &str = "rabbitmq_management";

/// Node options. By default there are no plugins and no TLS.
#[derive(Clone, Debug, Default)]
pub struct RabbitMqOptions {
    /// The directory of the server's scripts. `None` uses [`Versions::selected`].
    pub bin: Option<PathBuf>,
    /// The bundled plugins to enable.
    pub plugins: Vec<&'static str>,
    /// The fraction of memory above which publishers are blocked. `None` keeps the default.
    pub memory_watermark: Option<f64>,
    /// Whether there is a second port, for amqps.
    pub tls: bool,
    /// Whether that port listens on `::1` too.
    pub ipv6: bool,
    /// Additional `rabbitmq.conf` settings.
    pub settings: Vec<(String, String)>,
}

impl RabbitMqOptions {
    /// Default options for [`versions::CURRENT_RABBITMQ`]. Blocks if that version has to be installed.
    pub fn current() -> Result<Self> {
        Ok(Self { bin: Some(versions::rabbitmq(versions::CURRENT_RABBITMQ)?), ..Self::default() })
    }

    fn resolve_bin(&self) -> Result<PathBuf> {
        self.bin.clone().map_or_else(|| Versions::selected()?.rabbitmq_bin(), Ok)
    }
}

/// A running (or stopped) private node. Dropping it ends the node and removes its folder.
#[derive(Debug)]
pub struct RabbitMq {
    bin: PathBuf,
    amqp: Port,
    amqps: Option<Port>,
    management: Option<Port>,
    distribution: Port,
    certificates: Option<Certificates>,
    tool: PrivateTool,
    ctl: Ctl,
    /// Environment variables that speed up the boot.
    preload: Vec<(&'static str, String)>,
    node: Option<Child>,
    work_dir: WorkDir,
    /// Keeps the port mapper running as long as the node.
    _epmd: Arc<Epmd>,
}

impl RabbitMq {
    /// Creates and starts a node, which takes a few seconds.
    pub async fn start(options: RabbitMqOptions) -> Result<Self> {
        crate::install::permission::check_use("RabbitMQ")?;
        let epmd = Arc::new(Epmd::start(&options.resolve_bin()?, Account::find("rabbitmq")?).await?);
        let mut server = Self::prepare(&options, epmd, &new_cookie())?;
        server.write_configuration(&options)?;
        server.start_again().await?;
        Ok(server)
    }

    /// Creates a node without configuring or starting it. Nodes with the same `epmd` and `cookie` can form a
    /// cluster.
    pub(crate) fn prepare(options: &RabbitMqOptions, epmd: Arc<Epmd>, cookie: &str) -> Result<Self> {
        let bin = options.resolve_bin()?;
        let work_dir = WorkDir::create_in(&economy::parent_folder(), "rabbitmq", Account::find("rabbitmq")?)?;
        work_dir.write(".erlang.cookie", cookie)?;
        work_dir.write("environment", "")?;
        let certificates = if options.tls { Some(Certificates::create(&work_dir)?) } else { None };
        let amqp = Port::free()?;
        let tool = PrivateTool {
            program: bin.join("rabbitmqctl"),
            folder: work_dir.folder().to_owned(),
            account: work_dir.account,
            node: format!("postrider-{}@localhost", amqp.number()),
            epmd_port: epmd.port(),
        };
        Ok(Self {
            preload: preload::environment(&work_dir, &bin, &options.plugins)?,
            bin,
            amqp,
            amqps: if options.tls { Some(Port::free()?) } else { None },
            management: if options.plugins.contains(&MANAGEMENT) { Some(Port::free()?) } else { None },
            distribution: Port::free()?,
            certificates,
            ctl: Ctl::private(tool.clone()),
            tool,
            node: None,
            work_dir,
            _epmd: epmd,
        })
    }

    /// The Erlang node name.
    pub fn node_name(&self) -> &str {
        &self.tool.node
    }

    /// The URL of `vhost` for `user`, without TLS.
    pub fn url(&self, user: &str, password: &str, vhost: &str) -> String {
        url::rabbitmq("amqp", user, password, "127.0.0.1", self.port(), vhost)
    }

    /// The URL of the vhost `/` for the default user.
    pub fn guest_url(&self) -> String {
        self.url(GUEST, GUEST, "/")
    }

    /// The `amqps://localhost` URL of `vhost` for `user`, if TLS is enabled.
    pub fn tls_url(&self, user: &str, password: &str, vhost: &str) -> Option<String> {
        let port = self.amqps.as_ref()?.number();
        Some(url::rabbitmq("amqps", user, password, "localhost", port, vhost))
    }

    /// The AMQP port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.amqp.number()
    }

    /// The amqps port on 127.0.0.1, if there is one.
    pub fn tls_port(&self) -> Option<u16> {
        self.amqps.as_ref().map(Port::number)
    }

    /// The URL of the management API, if the plugin is enabled.
    pub fn management_url(&self) -> Option<String> {
        self.management.as_ref().map(|port| format!("http://127.0.0.1:{}", port.number()))
    }

    /// The certificates, if it was started with TLS.
    pub fn certificates(&self) -> Option<&Certificates> {
        self.certificates.as_ref()
    }

    /// Writes a file in the node's directory that only the node's user can read.
    pub fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        self.work_dir.write(name, text)
    }

    /// The leader of the node's process group, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.node.as_ref().map(Child::id)
    }

    /// The log file, which is kept across restarts.
    pub fn log_path(&self) -> PathBuf {
        self.work_dir.folder().join("rabbitmq.log")
    }

    /// The log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Administration access to the node.
    pub fn ctl(&self) -> &Ctl {
        &self.ctl
    }

    /// Raises the memory alarm, which blocks publishers.
    pub async fn block(&self) -> Result<()> {
        self.set_watermark("0", true).await
    }

    /// Clears the memory alarm.
    pub async fn unblock(&self) -> Result<()> {
        self.set_watermark("0.8", false).await
    }

    /// Sets the memory watermark and waits for the alarm, which changes asynchronously.
    async fn set_watermark(&self, share: &str, is_alarm: bool) -> Result<()> {
        let call = format!("vm_memory_monitor:set_vm_memory_high_watermark({share}).");
        self.ctl.eval(&call).await?;
        eventually(format!("the memory alarm to be {is_alarm}"), LIMIT, async || {
            let alarms = self.ctl.eval("rabbit_alarm:get_alarms().").await?;
            Ok((alarms.contains("memory") == is_alarm).then_some(()))
        })
        .await
    }

    /// Freezes the node with all its processes: its connections stay open and silent.
    pub fn pause(&self) -> Result<()> {
        let leader = self.group()?;
        killpg(leader, Signal::SIGSTOP).context("freeze RabbitMQ")?;
        // The signal takes effect when one thread of a process is scheduled. Until then, the other threads keep answering.
        let deadline = Instant::now() + Duration::from_secs(2);
        for process in children::of(leader)?.into_iter().chain([leader]) {
            while !children::is_stopped(process) && !children::is_gone(process) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(())
    }

    /// Resumes a frozen node.
    pub fn resume(&self) -> Result<()> {
        killpg(self.group()?, Signal::SIGCONT).context("thaw RabbitMQ")
    }

    /// Starts the stopped node on its ports, and waits until it speaks AMQP.
    pub async fn start_again(&mut self) -> Result<()> {
        if self.node.is_some() {
            bail!("start RabbitMQ: it is running");
        }
        let log =
            fs::OpenOptions::new().create(true).append(true).open(self.log_path()).context("open the log")?;
        let mut command = self.server_command()?;
        command.stdout(log.try_clone().context("share the log")?).stderr(log);
        let node = command.spawn().context("start rabbitmq-server")?;
        self.work_dir.guard.watch("KILL", -node.id().cast_signed())?;
        self.node = Some(node);
        let port = self.port();
        let answers = eventually("RabbitMQ to speak AMQP", LIMIT, async || {
            if let Some(status) = self.node.as_mut().map(Child::try_wait).transpose()?.flatten() {
                self.node = None;
                bail!("rabbitmq-server ended with {status}");
            }
            // The TLS listener starts after the plain one.
            if let Some(tls_port) = self.tls_port()
                && TcpStream::connect(("127.0.0.1", tls_port)).await.is_err()
            {
                return Ok(None);
            }
            Ok(accepts_amqp(port).await.then_some(()))
        });
        let answers = answers.await;
        answers.with_context(|| format!("start RabbitMQ; its log ends:\n{}", last_lines(&self.log())))
    }

    /// Stops the node gracefully and returns how long the shutdown took. Fails after [`LIMIT`].
    pub async fn stop(&mut self) -> Result<Duration> {
        let started = Instant::now();
        let node = self.node.as_mut().context("stop RabbitMQ: it is not running")?;
        kill(Pid::from_raw(node.id().cast_signed()), Signal::SIGTERM).context("tell RabbitMQ to stop")?;
        eventually("RabbitMQ to be gone", LIMIT, async || Ok(node.try_wait()?)).await?;
        self.forget_node()?;
        Ok(started.elapsed())
    }

    /// Stops the node and starts it again.
    pub async fn restart(&mut self) -> Result<()> {
        self.stop().await?;
        self.start_again().await
    }

    /// Flushes queue and binding metadata to disk. Call it before killing a node.
    ///
    /// RabbitMQ 3.10 writes metadata lazily. Without a flush, a new quorum queue can come back empty or
    /// without a leader, and bindings from the last two seconds are lost.
    pub async fn remember_queues(&self) -> Result<()> {
        // Mnesia does not run when the metadata store is Khepri.
        let written = "[dets:sync(Table) || Table <- dets:all()], \
                       [ok = mnesia:sync_log() || mnesia:system_info(is_running) == yes].";
        self.ctl().eval(written).await.map(drop)
    }

    /// Kills the node with all its processes at once.
    pub async fn sigkill(&mut self) -> Result<()> {
        killpg(self.group()?, Signal::SIGKILL).context("kill RabbitMQ")?;
        let node = self.node.as_mut().context("kill RabbitMQ: it is not running")?;
        eventually("RabbitMQ to be gone", LIMIT, async || Ok(node.try_wait()?)).await?;
        self.forget_node()?;
        // The Erlang VM exits slightly later than its wrapper script.
        let port = self.port();
        eventually("RabbitMQ's port to be free", LIMIT, async || {
            Ok(crate::process::port::is_unused(port).then_some(()))
        })
        .await
    }

    fn group(&self) -> Result<Pid> {
        let leader = self.pid().context("reach RabbitMQ: it is not running")?;
        Ok(Pid::from_raw(leader.cast_signed()))
    }

    /// Clears the process id of an exited node, because the id can be reused.
    fn forget_node(&mut self) -> Result<()> {
        self.node = None;
        self.work_dir.guard.unwatch()
    }

    fn server_command(&self) -> Result<Command> {
        let folder = self.work_dir.folder();
        let mut command = in_own_session(&self.bin.join("rabbitmq-server"));
        self.tool.environment(&mut command);
        command
            .env("ERL_CRASH_DUMP_SECONDS", "0")
            .env("RABBITMQ_NODENAME", &self.tool.node)
            .env("RABBITMQ_DIST_PORT", self.distribution.number().to_string())
            .env("RABBITMQ_MNESIA_BASE", self.work_dir.subfolder("mnesia")?)
            .env("RABBITMQ_LOG_BASE", self.work_dir.subfolder("log")?)
            .env("RABBITMQ_LOGS", "-")
            .env("RABBITMQ_GENERATED_CONFIG_DIR", self.work_dir.subfolder("generated")?)
            .env("RABBITMQ_PLUGINS_EXPAND_DIR", self.work_dir.subfolder("expanded")?)
            .env("RABBITMQ_PID_FILE", folder.join("pid"))
            .env("RABBITMQ_CONFIG_FILE", folder.join("rabbitmq.conf"))
            // By default the node also reads /etc/rabbitmq/conf.d.
            .env("RABBITMQ_CONFIG_FILES", self.work_dir.subfolder("conf.d")?)
            .env("RABBITMQ_ADVANCED_CONFIG_FILE", folder.join("no-advanced.config"))
            .env("RABBITMQ_ENABLED_PLUGINS_FILE", folder.join("enabled_plugins"))
            .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", ERL_ARGUMENTS)
            .envs(self.preload.iter().map(|(name, value)| (name, value)));
        Ok(command)
    }

    /// Writes `rabbitmq.conf` and the list of plugins.
    pub(crate) fn write_configuration(&self, options: &RabbitMqOptions) -> Result<()> {
        self.work_dir.write("enabled_plugins", &format!("[{}].\n", options.plugins.join(",")))?;
        let mut lines = vec![
            format!("listeners.tcp.1 = 127.0.0.1:{}", self.port()),
            // Keep a nearly full disk from blocking publishers.
            "disk_free_limit.absolute = 1MB".to_owned(),
            // On a loaded machine, a test can need more than the default 10 seconds to open a connection.
            format!("handshake_timeout = {}", LIMIT.as_millis()),
        ];
        if let Some(share) = options.memory_watermark {
            lines.push(format!("vm_memory_high_watermark.relative = {share}"));
        }
        if let Some(port) = &self.management {
            lines.push("management.tcp.ip = 127.0.0.1".to_owned());
            lines.push(format!("management.tcp.port = {}", port.number()));
            // By default the management API lags by up to five seconds.
            lines.push("collect_statistics_interval = 500".to_owned());
        }
        if let (Some(port), Some(files)) = (&self.amqps, &self.certificates) {
            lines.push(format!("listeners.ssl.1 = 127.0.0.1:{}", port.number()));
            if options.ipv6 {
                lines.push(format!("listeners.ssl.2 = ::1:{}", port.number()));
            }
            lines.push(format!("ssl_options.cacertfile = {}", files.authority().display()));
            lines.push(format!("ssl_options.certfile = {}", files.certificate.display()));
            lines.push(format!("ssl_options.keyfile = {}", files.key.display()));
            lines.push("ssl_options.verify = verify_none".to_owned());
            lines.push("ssl_options.fail_if_no_peer_cert = false".to_owned());
        }
        let is_set =
            |line: &String| options.settings.iter().any(|(key, _)| line.starts_with(&format!("{key} = ")));
        lines.retain(|line| !is_set(line));
        lines.extend(options.settings.iter().map(|(key, value)| format!("{key} = {value}")));
        self.work_dir.write("rabbitmq.conf", &(lines.join("\n") + "\n")).map(drop)
    }
}

impl Drop for RabbitMq {
    fn drop(&mut self) {
        if let Some(mut node) = self.node.take() {
            // The watchdog kills the process group, which does not exist until `setsid` has run.
            let _ = node.kill();
            self.work_dir.guard.release();
            // Reap the process, or the watchdog would keep waiting for the zombie.
            let _ = node.wait();
        }
    }
}

/// A command that runs `program` as the leader of a process group, and of a session if `setsid` is installed.
///
/// Linux divides CPU time among sessions first (see "autogroup" in sched(7)), and each PostgreSQL process has its own.
/// A node that shares one session with all tests, relays and compilers can need minutes to boot on a busy machine.
fn in_own_session(program: &Path) -> Command {
    let has_setsid = binaries::on_path("setsid");
    let mut command = Command::new(if has_setsid { Path::new("setsid") } else { program });
    if has_setsid {
        // `setsid` keeps its process id only if it does not already lead a group.
        command.arg(program);
    } else {
        command.process_group(0);
    }
    command
}

/// Generates an Erlang cookie, the shared secret of nodes and tools.
pub(crate) fn new_cookie() -> String {
    format!("{:016X}", seed::random())
}

/// Whether the server answers the protocol header with a method frame (AMQP 0-9-1, section 2.2.4).
async fn accepts_amqp(port: u16) -> bool {
    let greeting = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        stream.write_all(b"AMQP\x00\x00\x09\x01").await.ok()?;
        stream.read_u8().await.ok()
    };
    matches!(timeout(Duration::from_secs(5), greeting).await, Ok(Some(1)))
}
