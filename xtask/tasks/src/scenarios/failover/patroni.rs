//! Three PostgreSQL servers managed by Patroni, with one etcd as the configuration store.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use testenv::postgres::{SUPERUSER, SUPERUSER_PASSWORD};
use testenv::process::{Account, Daemon, Port, WorkDir};
use testenv::tools::etcd::Etcd;
use testenv::{LIMIT, Sql, eventually, languages};
use tokio::time::sleep;

const REQUIREMENTS: &str = include_str!("requirements.txt");
const MEMBERS: usize = 3;
const CONFIG_FILE: &str = "patroni.yml";
/// A killed primary needs crash recovery, `pg_rewind` and several restarts to rejoin.
const REJOIN_LIMIT: Duration = Duration::from_secs(600);
/// The polling interval that determines how precisely a promotion is timed.
const PROMOTION_POLL: Duration = Duration::from_millis(20);

/// A running cluster. Dropping it kills all its processes.
pub(super) struct Patroni {
    members: Vec<Member>,
    is_synchronous: bool,
    _etcd: Etcd,
    python: PathBuf,
    packages: PathBuf,
    _installation: WorkDir,
}

/// One Patroni process and its PostgreSQL server.
struct Member {
    name: String,
    daemon: Option<Daemon>,
    /// The output of earlier processes of this member.
    old_log: String,
    postgres_port: Port,
    api_port: Port,
    work_dir: WorkDir,
}

impl Patroni {
    /// Installs Patroni and etcd and starts the cluster with the PostgreSQL programs in `bin`.
    pub(super) async fn start(bin: &Path, is_synchronous: bool) -> Result<Self> {
        let installation = WorkDir::create("patroni-packages", Account::current())?;
        installation.write("requirements.txt", REQUIREMENTS)?;
        let packages = languages::python_packages(installation.folder())?;
        let etcd = Etcd::start().await?;
        let members = (0..MEMBERS)
            .map(|index| Member::create(index, bin, etcd.port(), is_synchronous))
            .collect::<Result<_>>()?;
        let python = languages::python()?;
        // Patroni imports itself again for each server start, and its user cannot write the bytecode cache.
        testenv::process::run(Command::new(&python).args(["-m", "compileall", "-q"]).arg(&packages))?;
        let mut cluster =
            Self { members, is_synchronous, _etcd: etcd, python, packages, _installation: installation };
        let started = cluster.restore().await;
        started.with_context(|| format!("start Patroni; its logs:\n{}", cluster.logs().join("\n")))?;
        Ok(cluster)
    }

    /// The addresses of all servers, for a multi-host URL.
    pub(super) fn hosts(&self) -> String {
        self.members.iter().map(|member| address(&member.postgres_port)).collect::<Vec<_>>().join(",")
    }

    pub(super) async fn primary_port(&self) -> Result<u16> {
        Ok(self.members[self.primary().await?].postgres_port.number())
    }

    /// Makes Patroni copy an existing logical slot to the standbys and keep the copies up to date.
    pub(super) async fn add_permanent_slot(&self, slot: &str, database: &str) -> Result<()> {
        let definition = json!({"type": "logical", "database": database, "plugin": "pgoutput"});
        self.patronictl(&[
            "edit-config",
            "--force",
            "--quiet",
            "--set",
            "ignore_slots=null",
            "--set",
            &format!("slots.{slot}={definition}"),
        ])
        .await
        .map(drop)
    }

    /// Starts any stopped member. Waits until both standbys are streaming and have the primary's logical slots.
    pub(super) async fn restore(&mut self) -> Result<()> {
        for index in 0..MEMBERS {
            if self.members[index].daemon.is_none() {
                let mut command = self.script("patroni");
                let member = &mut self.members[index];
                command.arg(member.work_dir.folder().join(CONFIG_FILE));
                let work_dir = WorkDir::create("patroni", Account::find("postgres")?)?;
                member
                    .daemon
                    .insert(Daemon::start(command, work_dir)?)
                    .wait_listening(&member.api_port)
                    .await?;
            }
        }
        let slots =
            "select count(*) from pg_replication_slots where slot_type = 'logical' and wal_status <> 'lost'";
        let streaming = "select count(*) from pg_stat_wal_receiver where status = 'streaming'";
        // The state must last longer than Patroni's loop. Patroni may still restart a standby to copy the slot,
        // and it rejects a switchover until the candidate has reported its state.
        let mut healthy_seconds = 0;
        eventually("two streaming standbys with a copy of the slot", REJOIN_LIMIT, async || {
            sleep(Duration::from_secs(1)).await;
            let (mut slot_counts, mut standbys) = (Vec::new(), 0);
            for member in &self.members {
                slot_counts.push(member.count(slots).await.ok());
                standbys += usize::from(member.count(streaming).await.ok() == Some(1));
            }
            slot_counts.dedup();
            let healthy = standbys == MEMBERS - 1 && matches!(slot_counts[..], [Some(_)]);
            healthy_seconds = if healthy { healthy_seconds + 1 } else { 0 };
            Ok((healthy_seconds > 4).then_some(()))
        })
        .await
    }

    /// Performs a planned switchover to the next member and returns the time of the promotion.
    pub(super) async fn switch_over(&self) -> Result<Instant> {
        let old = self.primary().await?;
        let arguments = ["switchover", "--force", "--candidate", &self.members[(old + 1) % MEMBERS].name];
        let request = eventually("Patroni to accept the switchover", LIMIT, async || {
            match self.patronictl(&arguments).await {
                // Patroni rejects a candidate that takes over two seconds to respond, as on a busy machine.
                Err(error) if error.to_string().contains("no good candidates") => Ok(None),
                // A standby that has just rejoined is not synchronous yet.
                Err(error) if error.to_string().contains("does not match with sync_standby") => Ok(None),
                result => result.map(Some),
            }
        });
        Ok(tokio::try_join!(self.wait_promotion(old), request)?.0)
    }

    /// Kills the primary and its Patroni, and returns the time of the promotion after the leader lock expires.
    pub(super) async fn kill_primary(&mut self) -> Result<Instant> {
        if self.is_synchronous {
            self.wait_synchronous_standbys().await?;
        }
        let old = self.primary().await?;
        self.members[old].kill()?;
        self.wait_promotion(old).await
    }

    /// In synchronous mode, Patroni promotes only a standby that it has recorded as synchronous. It removes that record
    /// while it restarts a standby to copy the slot.
    async fn wait_synchronous_standbys(&self) -> Result<()> {
        eventually("Patroni to record both standbys as synchronous", REJOIN_LIMIT, async || {
            let members = self.patronictl(&["list"]).await?;
            Ok((members.matches("Sync Standby").count() == MEMBERS - 1).then_some(()))
        })
        .await
    }

    /// The combined Patroni and PostgreSQL log of each member.
    pub(super) fn logs(&self) -> Vec<String> {
        self.members.iter().map(Member::log).collect()
    }

    /// Whether the primary has logged since its promotion that it had to build a snapshot for decoding, or lacked WAL.
    pub(super) async fn has_lacked_snapshot_or_wal(&self) -> Result<bool> {
        let log = self.members[self.primary().await?].log();
        let (_, since) =
            log.rsplit_once("selected new timeline ID").context("find the promotion in the log")?;
        Ok(since.contains("found initial starting point") || since.contains("has already been removed"))
    }

    async fn primary(&self) -> Result<usize> {
        for (index, member) in self.members.iter().enumerate() {
            if member.count("select count(*) where not pg_is_in_recovery()").await? == 1 {
                return Ok(index);
            }
        }
        bail!("find the primary: all servers are standbys");
    }

    /// Returns the time at which a member other than `old` is first seen to have left recovery.
    async fn wait_promotion(&self, old: usize) -> Result<Instant> {
        let [first, second] = [1, 2].map(|offset| self.members[(old + offset) % MEMBERS].wait_promoted());
        tokio::select! {
            at = first => Ok(at),
            at = second => Ok(at),
            () = sleep(LIMIT) => bail!("wait for a promotion: none within {LIMIT:?}"),
        }
    }

    /// Returns what the command has printed.
    async fn patronictl(&self, arguments: &[&str]) -> Result<String> {
        let mut command = self.script("patronictl");
        command.arg("--config-file").arg(self.members[0].work_dir.folder().join(CONFIG_FILE)).args(arguments);
        let output = tokio::process::Command::from(command).output().await.context("start patronictl")?;
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        // patronictl exits with 0 when the cluster rejects a switchover.
        anyhow::ensure!(
            output.status.success() && !printed.contains("Switchover failed"),
            "run patronictl: {printed}"
        );
        Ok(printed)
    }

    /// A command for one of Patroni's scripts. The environment is cleared because `PATRONI_*` variables would
    /// override the configuration file.
    fn script(&self, name: &str) -> Command {
        let mut command = Command::new(&self.python);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("PYTHONPATH", &self.packages).arg(self.packages.join("bin").join(name));
        command
    }
}

impl Member {
    fn create(index: usize, bin: &Path, etcd: &Port, is_synchronous: bool) -> Result<Self> {
        let member = Self {
            name: format!("node{index}"),
            daemon: None,
            old_log: String::new(),
            postgres_port: Port::free()?,
            api_port: Port::free()?,
            work_dir: WorkDir::create("patroni-data", Account::find("postgres")?)?,
        };
        // JSON is valid YAML.
        member.work_dir.write(CONFIG_FILE, &member.configuration(bin, etcd, is_synchronous).to_string())?;
        Ok(member)
    }

    fn configuration(&self, bin: &Path, etcd: &Port, is_synchronous: bool) -> Value {
        let directory = self.work_dir.folder();
        let (api, postgres) = (address(&self.api_port), address(&self.postgres_port));
        let login = |username| json!({"username": username, "password": SUPERUSER_PASSWORD});
        json!({
            "scope": "postrider",
            "name": self.name,
            "etcd3": {"host": address(etcd)},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "initdb": [{"encoding": "UTF8"}, "data-checksums"],
                "dcs": {
                    // 20 seconds is the shortest leader lock that Patroni allows.
                    "ttl": 20, "loop_wait": 2, "retry_timeout": 9,
                    // Without a standby, strict mode sets `synchronous_standby_names` to `*`, which matches the relay. Both
                    // standbys are synchronous, because only such a standby may be the candidate of a switchover.
                    "synchronous_mode": is_synchronous, "synchronous_mode_strict": is_synchronous,
                    "synchronous_node_count": MEMBERS - 1,
                    // Without this, Patroni drops the slot that `postrider init` creates as an unknown slot.
                    "ignore_slots": [{"type": "logical", "plugin": "pgoutput"}],
                    "postgresql": {
                        "use_pg_rewind": true,
                        "use_slots": true,
                        "parameters": {"wal_level": "logical", "hot_standby_feedback": "on"},
                    },
                },
            },
            "postgresql": {
                "listen": postgres,
                "connect_address": postgres,
                "bin_dir": bin,
                "data_dir": directory.join("data"),
                "pgpass": directory.join("pgpass"),
                "authentication": {"superuser": login(SUPERUSER), "replication": login("replicator")},
                "basebackup": {"checkpoint": "fast"},
                "parameters": {"unix_socket_directories": directory, "dynamic_shared_memory_type": "mmap"},
                "pg_hba": [
                    "local all all trust",
                    "host all all 127.0.0.1/32 scram-sha-256",
                    "host replication all 127.0.0.1/32 scram-sha-256",
                ],
            },
        })
    }

    async fn connect(&self) -> Result<Sql> {
        let (host, port) = (self.work_dir.folder().display(), self.postgres_port.number());
        Sql::connect(&format!("host='{host}' port={port} user={SUPERUSER}")).await
    }

    async fn count(&self, query: &str) -> Result<i64> {
        Ok(self.connect().await?.query_one(query, &[]).await?.get(0))
    }

    /// Polls until the server leaves recovery, reconnecting if Patroni restarts it.
    async fn wait_promoted(&self) -> Instant {
        loop {
            if let Ok(sql) = self.connect().await {
                while let Ok(row) = sql.query_typed_one("select pg_is_in_recovery()", &[]).await {
                    if !row.get::<_, bool>(0) {
                        return Instant::now();
                    }
                    sleep(PROMOTION_POLL).await;
                }
            }
            sleep(PROMOTION_POLL).await;
        }
    }

    fn log(&self) -> String {
        self.old_log.clone() + &self.daemon.as_ref().map_or_default(Daemon::log)
    }

    /// Kills Patroni and then the postmaster, which runs in its own session. Backends exit with the postmaster.
    fn kill(&mut self) -> Result<()> {
        self.old_log = self.log();
        drop(self.daemon.take().context("kill Patroni: it is not running")?);
        let pid_file = fs::read_to_string(self.work_dir.folder().join("data/postmaster.pid"))?;
        let pid: u32 = pid_file.lines().next().unwrap_or_default().parse().context("read postmaster.pid")?;
        // The file can be left over from a killed server whose process id has been reused.
        let is_ours =
            fs::read_link(format!("/proc/{pid}/cwd"))?.starts_with(self.work_dir.folder().canonicalize()?);
        anyhow::ensure!(is_ours, "kill the postmaster: it is not running");
        kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).context("kill the postmaster")
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // The member may already be down. If xtask itself is killed, the postmaster exits within a minute, when it
        // notices that its data directory is gone.
        let _ = self.kill();
    }
}

fn address(port: &Port) -> String {
    format!("127.0.0.1:{}", port.number())
}
