//! Builds, checks and starts the shop with the commands of `docs/shop.md`, in a temporary copy.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::process::{Account, Port, WorkDir};
use testenv::{Pair, PostgresOptions, RabbitMqOptions, Sql, Worker, lack};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use xtask::workspace;

use super::manual::Manual;

/// Building the libraries writes into their folders, so the shop gets a copy of these.
const COPIED: [&str; 4] =
    ["docs/shop/", "sql/", "crates/inbox/clients/python/", "crates/inbox/clients/node/"];

/// Uses the versions and settings of the libraries' own linters. The build has checked the TypeScript types.
const LINT: &str = r#"
    clients=$CHECKOUT/crates/inbox/clients
    .venv/bin/pip install $(grep -E '^(mypy|ruff)==' "$clients/python/requirements-lint.txt")
    .venv/bin/ruff check --config "$clients/python/pyproject.toml" *.py
    .venv/bin/ruff format --check --config "$clients/python/pyproject.toml" *.py
    .venv/bin/mypy --strict orders.py checkout.py cards.py
    cp payments.mts "$clients/node/src"
    npm run --prefix "$clients/node" lint"#;

/// The servers and the built shop. Dropping it stops the servers and deletes the copy.
pub(super) struct Fixture {
    pub(super) manual: Manual,
    pub(super) shell: Shell,
    servers: Pair,
    /// The readiness probes of orders and payments, and the card service.
    ports: [Port; 3],
    _work_dir: WorkDir,
}

/// Runs scripts in the shop's folder, with the variables that the page expects.
pub(super) struct Shell {
    pub(super) folder: PathBuf,
    variables: Vec<(&'static str, OsString)>,
}

impl Fixture {
    pub(super) async fn new(root: &Path, binary: &Path) -> Result<Self> {
        let manual = Manual::read(root)?;
        manual.check_excerpts(root)?;
        let work_dir = WorkDir::create("shop", Account::current())?;
        copy_sources(root, work_dir.folder())?;
        let mut shell = Shell::new(work_dir.folder(), binary)?;
        lack::require(shell.run("command -v psql").await.is_ok(), "the program psql")?;

        println!("Building the shop, and starting PostgreSQL and RabbitMQ.");
        let start = Pair::start(PostgresOptions::default(), RabbitMqOptions::default());
        let (servers, _) = tokio::try_join!(start, shell.run(manual.commands("Build")?))?;
        let (addresses, ports) = (servers.addresses(), [Port::free()?, Port::free()?, Port::free()?]);
        let admin_url = addresses.admin_url("postgres");
        let admin = admin_url.split(['/', '@']).nth(2).context("find the administrator's login")?;
        let variables = [
            ("PG", format!("127.0.0.1:{}", addresses.postgres_port)),
            ("PG_ADMIN", admin.to_owned()),
            ("MQ", format!("127.0.0.1:{}", addresses.rabbitmq_port)),
            ("MQ_ADMIN", "guest:guest".to_owned()),
            ("ORDERS_PORT", ports[0].number().to_string()),
            ("PAYMENTS_PORT", ports[1].number().to_string()),
            ("CARDS_PORT", ports[2].number().to_string()),
        ];
        shell.variables.extend(variables.map(|(name, value)| (name, value.into())));

        println!("Running the linters and the unit test, and creating the databases, queues and roles.");
        let set_up = async {
            shell.run(manual.commands("Databases and queues")?).await?;
            for line in manual.commands("RabbitMQ users")?.lines() {
                let arguments: Vec<_> = line.split(' ').skip(1).map(|word| word.trim_matches('\'')).collect();
                addresses.ctl.run(&arguments).await?;
            }
            anyhow::Ok(())
        };
        tokio::try_join!(shell.run(LINT), set_up)?;
        shell.run(manual.commands("Unit test")?).await?;
        Ok(Self { manual, shell, servers, ports, _work_dir: work_dir })
    }

    /// Starts the background job of the page whose command contains `name`.
    pub(super) fn start(&self, name: &str) -> Result<Worker> {
        let (exports, jobs) = self.manual.commands("Start")?.split_once('\n').context("read the jobs")?;
        let job = jobs.lines().find(|line| line.contains(name)).and_then(|line| line.strip_suffix('&'));
        let job = job.with_context(|| format!("find the job {name} in docs/shop.md"))?;
        Worker::start(self.shell.command(&format!("{exports}\nexec env {job}")))
    }

    /// A superuser's connection.
    pub(super) async fn connect(&self, database: &str) -> Result<Sql> {
        Sql::connect(&self.servers.addresses().admin_url(database)).await
    }

    /// The answers of both readiness probes, such as `200 ready`. A probe that cannot be reached has an empty one.
    pub(super) async fn probes(&self) -> [String; 2] {
        let get = async |port: &Port| {
            let mut stream = TcpStream::connect(("127.0.0.1", port.number())).await.ok()?;
            stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await.ok()?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await.ok()?;
            let (head, body) = response.split_once("\r\n\r\n")?;
            Some(format!("{} {body}", head.split(' ').nth(1)?))
        };
        [get(&self.ports[0]).await, get(&self.ports[1]).await].map(Option::unwrap_or_default)
    }
}

impl Shell {
    fn new(checkout: &Path, binary: &Path) -> Result<Self> {
        let mut path = binary.parent().context("find the relay's folder")?.as_os_str().to_owned();
        path.push(":");
        path.push(testenv::Versions::selected()?.search_path().unwrap_or_default());
        let variables = vec![
            ("CHECKOUT", checkout.into()),
            ("PATH", path),
            // These save time.
            ("PIP_DISABLE_PIP_VERSION_CHECK", "1".into()),
            ("PIP_COMPILE", "false".into()),
            ("npm_config_audit", "false".into()),
        ];
        Ok(Self { folder: checkout.join("docs/shop"), variables })
    }

    /// Runs a script until a command fails, and returns its standard output.
    pub(super) async fn run(&self, script: &str) -> Result<String> {
        let mut command = tokio::process::Command::from(self.command(script));
        let output = command.kill_on_drop(true).output().await.context("start sh")?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        ensure!(output.status.success(), "run this script:\n{script}\n{stdout}{stderr}");
        Ok(stdout.into_owned())
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("cd \"$0\"\n{script}")]).arg(&self.folder);
        command.envs(self.variables.iter().cloned());
        command
    }
}

fn copy_sources(root: &Path, checkout: &Path) -> Result<()> {
    for path in workspace::files(root)? {
        if COPIED.iter().any(|folder| path.starts_with(folder)) {
            let copy = checkout.join(&path);
            fs::create_dir_all(copy.parent().context("find the parent folder")?)?;
            fs::copy(root.join(&path), copy).with_context(|| format!("copy {path}"))?;
        }
    }
    Ok(())
}
