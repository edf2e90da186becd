//! Follows the tutorial with the logins, settings and commands of the Compose files, but without Docker.
//!
//! Private servers stand in for the containers. Each service's command runs on the host, with
//! the addresses of those servers in place of the services' names.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Queue;
use testenv::process::{Account, WorkDir};
use testenv::relay::Program;
use testenv::{Pair, PostgresOptions, RabbitMqOptions, eventually};
use yaml_rust2::{Yaml, YamlLoader};

use super::{PAGE, Terminal, assignments};
use crate::support::{BINARY, LIMIT, RelayProcess, Section};

const DIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist");
const SQL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../sql");
const COMPOSE: &str = include_str!("../../../../dist/compose.yaml");

/// The servers of `compose.yaml`.
struct Servers {
    pair: Pair,
    http_port: u16,
    _definitions: WorkDir,
}

impl Servers {
    async fn start(http_port: u16) -> Result<Self> {
        let compose = parse(COMPOSE)?;
        let service = &compose["services"]["postgres"];
        let rabbitmq = tokio::task::spawn_blocking(RabbitMqOptions::current).await??;

        let (name, value) = text(&service["command"][2])?.split_once('=').context("find the setting")?;
        let settings = vec![(name.to_owned(), value.to_owned())];
        let postgres =
            PostgresOptions { fsync: false, wal_level: "replica", settings, ..PostgresOptions::default() };
        let folder = WorkDir::create("definitions", Account::find("rabbitmq")?)?;
        let definitions = std::fs::read_to_string(Path::new(DIST).join("compose/definitions.json"))?;
        let definitions = folder.write("definitions.json", &definitions)?;
        let settings = vec![("load_definitions".to_owned(), definitions.display().to_string())];
        let pair = Pair::private(postgres, RabbitMqOptions { settings, ..rabbitmq }).await?;

        let environment = &service["environment"];
        pair.postgres.create_database(text(&environment["POSTGRES_DB"])?).await?;
        let password = format!("alter role postgres password '{}'", text(&environment["POSTGRES_PASSWORD"])?);
        pair.postgres.connect("postgres").await?.batch_execute(&password).await?;
        Ok(Self { pair, http_port, _definitions: folder })
    }

    /// Replaces the addresses and paths of the containers with those on this host.
    fn localize(&self, text: &str) -> String {
        let postgres = format!("@127.0.0.1:{}/", self.pair.postgres.port());
        let rabbitmq = format!("@127.0.0.1:{}/", self.pair.rabbitmq.port());
        text.replace("@postgres/", &postgres)
            .replace("postgres@localhost/", &format!("postgres{postgres}"))
            .replace("@rabbitmq/", &rabbitmq)
            .replace("admin@localhost/", &format!("admin{rabbitmq}"))
            .replace("/5672", &format!("/{}", self.pair.rabbitmq.port()))
            .replace("postrider:9465", &format!("127.0.0.1:{}", self.http_port))
            .replace("=/sql/", &format!("={SQL}/"))
    }

    fn words(&self, list: &Yaml) -> Result<Vec<String>> {
        list.as_vec().context("find a list")?.iter().map(|word| Ok(self.localize(text(word)?))).collect()
    }

    /// The variables of a service. Those of a later file override those of an earlier one.
    fn environment(&self, files: &[PathBuf], service: &str) -> Result<BTreeMap<String, String>> {
        let mut variables = BTreeMap::new();
        for file in files {
            let compose = parse(&std::fs::read_to_string(file)?)?;
            for (name, value) in compose["services"][service]["environment"].as_hash().into_iter().flatten() {
                variables.insert(text(name)?.to_owned(), self.localize(text(value)?));
            }
        }
        Ok(variables)
    }

    fn program(&self, files: &[PathBuf], service: &str) -> Result<Program> {
        let variables = self.environment(files, service)?;
        Ok(variables
            .into_iter()
            .fold(Program::new(BINARY), |program, (name, value)| program.env(&name, value)))
    }

    /// Does what `docker compose up` does once the servers run, and returns the relay.
    async fn up(&self, files: &[PathBuf]) -> Result<RelayProcess> {
        let compose = parse(COMPOSE)?;
        let services = &compose["services"];
        run(&self.words(&services["rabbitmq"]["healthcheck"]["test"])?[1..])?;
        let init = self.words(&services["init"]["command"])?;
        self.program(files, "init")?.expect(&init.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        run(&self.words(&services["roles"]["command"])?)?;
        let listen = format!("127.0.0.1:{}", self.http_port);
        let mut relay = RelayProcess::start(&self.program(files, "postrider")?.set("http.listen", listen))?;
        relay.wait_ready(LIMIT).await?;
        Ok(relay)
    }

    /// A shell function that stands in for the two uses of Docker in the tutorial's functions.
    fn docker(&self, files: &[PathBuf]) -> Result<String> {
        let variables = assignments(self.environment(files, "init")?)?;
        Ok(format!(
            r#"docker() {{
                case "$*" in
                    "compose run --rm --no-deps init "*) shift 5; env -i {variables} {binary} "$@" ;;
                    "compose exec postgres psql "*) shift 3; command "$@" ;;
                    *) echo "unexpected command: docker $*" >&2; return 1 ;;
                esac
            }}"#,
            binary = shlex::try_quote(BINARY)?
        ))
    }
}

fn parse(yaml: &str) -> Result<Yaml> {
    YamlLoader::load_from_str(yaml)?.pop().context("find a document")
}

fn text(value: &Yaml) -> Result<&str> {
    value.as_str().with_context(|| format!("read {value:?} as text"))
}

fn run(words: &[String]) -> Result<()> {
    let output = Command::new(&words[0]).args(&words[1..]).output()?;
    ensure!(output.status.success(), "{words:?}: {output:?}");
    Ok(())
}

/// The line of the header of `compose.yaml` that begins with `start`.
fn header_line(start: &str) -> Result<&'static str> {
    let mut lines = COMPOSE.lines().filter_map(|line| line.strip_prefix('#')).map(str::trim);
    lines.find(|line| line.starts_with(start)).with_context(|| format!("find {start} in the header"))
}

/// Inserts the header's event with the header's URL, and takes its message from the queue `events`.
async fn try_header(servers: &Servers) -> Result<Queue> {
    let insert = header_line("\"insert")?.trim_matches('"');
    run(&["psql", &servers.localize(header_line("postgres://")?), "-c", insert].map(str::to_owned))?;
    let events = Queue::existing(&servers.localize(header_line("amqp://")?), "events");
    assert_eq!(events.wait_take(LIMIT).await?.routing_key, "order.placed");
    Ok(events)
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn the_tutorial_works_after_the_example_in_the_header() -> Result<()> {
        testenv::install::Tool::PYTHON.require()?;
        let mut terminal = Terminal::new()?;
        let servers = Servers::start(terminal.http_port.number()).await?;

        let files = [Path::new(DIST).join("compose.yaml")];
        let mut relay = servers.up(&files).await?;
        let events = try_header(&servers).await?;
        servers
            .program(&files, "init")?
            .expect(&["replay", "--all", "--queue", "events", "--bind", "#"])
            .await?;
        // By default, RabbitMQ 4 drops a message after 20 deliveries.
        for _ in 0..25 {
            eventually("the message to be in the queue", LIMIT, async || {
                Ok(events.look().await?.then_some(()))
            })
            .await?;
        }
        events.wait_take(LIMIT).await?;
        assert_eq!(relay.count_lines("WARN"), 0, "{}", relay.log_text());
        relay.expect_drain().await?;

        let section = Section::find(PAGE, "With Docker Compose")?;
        let setup = section.code_block("sh")?.strip_suffix("docker compose up --build --detach\n");
        terminal.profile = servers.localize(setup.context("find the last command")?);
        let listed = terminal.output("printf %s \"$COMPOSE_FILE\"").await?;
        let files: Vec<PathBuf> = listed.split(':').map(PathBuf::from).collect();
        terminal.profile += &servers.docker(&files)?;
        terminal.skipped = Some("postrider run ");
        terminal.save_consumer()?;
        let mut relay = servers.up(&files).await?;
        for heading in [
            "Set up",
            "Publish an event",
            "Retry a quarantined event",
            "Consume idempotently",
            "Prepare for the other examples",
        ] {
            terminal.run_section(heading).await.with_context(|| relay.log_text())?;
        }
        events.purge().await?;
        try_header(&servers).await?;
        relay.expect_drain().await
    }
}
