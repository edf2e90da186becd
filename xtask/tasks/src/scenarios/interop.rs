//! `cargo xtask interop`: tests `message.preset` against real framework consumers, and `outbox.preset`
//! against real framework producers.

mod producers;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use producers::PRODUCERS;
use serde_json::Value;
use testenv::relay::Program;
use testenv::{Pair, PostgresOptions, RabbitMqOptions, Scope, Worker, eventually, languages};
use xtask::cli::InteropArgs;
use xtask::workspace;

/// Each consumer has a directory here. It runs as `AMQP_URL=… PROGRAM TYPE…` and prints `ready`, followed by
/// one line of JSON per message.
const FOLDER: &str = "testenv/consumers";
const LIMIT: Duration = testenv::LIMIT;
const EVENTS: i32 = 1000;
const TYPES: [&str; 3] = ["Shop.Events.OrderPlaced", "Shop.Events.OrderPaid", "Shop.Events.OrderShipped"];

/// A framework's consumer program and the preset that it reads.
struct Consumer {
    name: &'static str,
    preset: &'static str,
    /// The program's directory below [`FOLDER`].
    folder: &'static str,
    command: fn(&Path) -> Result<Command>,
    /// The value of `message.type_names`.
    type_names: &'static str,
}

const CONSUMERS: [Consumer; 12] = [
    Consumer::new("axon", java),
    Consumer::new("celery", python),
    Consumer::new("cloudevents", python),
    Consumer { folder: "cloudevents", ..Consumer::new("cloudevents-structured", python) },
    Consumer { preset: "spring", ..Consumer::new("cloud-stream", java) },
    Consumer::new("eventuate", java),
    Consumer::new("faststream", python),
    Consumer::new("nestjs", node),
    Consumer::new("spring", java),
    Consumer { preset: "spring", ..Consumer::new("spring-integration", java) },
    Consumer {
        type_names: r"Shop.Events.OrderPlaced=Shop\Events\OrderPlaced,Shop.Events.OrderPaid=Shop\Events\OrderPaid,Shop.Events.OrderShipped=Shop\Events\OrderShipped",
        ..Consumer::new("symfony", php)
    },
    Consumer::new("watermill", go),
];

impl Consumer {
    /// A consumer whose preset and directory are both called `name`.
    const fn new(name: &'static str, command: fn(&Path) -> Result<Command>) -> Self {
        Self { name, preset: name, folder: name, command, type_names: "" }
    }
}

/// The name that selects the inbox client tests, and their `cargo test` arguments.
const INBOX: (&str, &[&str]) = ("inbox", &["--package", "postrider-inbox", "--test", "clients"]);

/// Tests the selected frameworks. Returns the `cargo test` arguments for the inbox clients, if those are
/// selected.
pub(crate) async fn run(root: &Path, arguments: InteropArgs) -> Result<Option<&'static [&'static str]>> {
    let (inbox, tests) = &INBOX;
    if arguments.name.as_deref() != Some(inbox) {
        frameworks(root, &arguments).await?;
    }
    Ok(arguments.name.is_none_or(|name| name == *inbox).then_some(tests))
}

/// The consumers that run in the second test tier. They are quick and need only Python.
const QUICK: [&str; 3] = ["celery", "cloudevents", "faststream"];

/// Tests the [`QUICK`] consumers with the relay that the test runner has built.
pub(crate) async fn smoke(root: &Path) -> Result<()> {
    let report = run_selected(root, &workspace::relay_binary()?, |name| QUICK.contains(&name)).await?;
    ensure!(report.skipped.is_empty(), "try {}", report.skipped.join(", "));
    report.ensure_passed()
}

async fn frameworks(root: &Path, arguments: &InteropArgs) -> Result<()> {
    let binary = workspace::build_relay(root)?;
    run_selected(root, &binary, |name| arguments.name.as_ref().is_none_or(|wanted| wanted == name))
        .await?
        .ensure_passed()
}

async fn run_selected(root: &Path, binary: &Path, is_selected: impl Fn(&str) -> bool) -> Result<Report> {
    let consumers: Vec<_> = CONSUMERS.iter().filter(|consumer| is_selected(consumer.name)).collect();
    let producers: Vec<_> = PRODUCERS.iter().filter(|producer| is_selected(producer.name)).collect();
    if consumers.is_empty() && producers.is_empty() {
        let names = CONSUMERS.iter().map(|consumer| consumer.name);
        let names: Vec<_> = names.chain(PRODUCERS.iter().map(|producer| producer.name)).collect();
        bail!("find the framework: there are {}, and inbox", names.join(", "));
    }
    // Eventuate uses consistent-hash exchanges.
    let plugins = vec!["rabbitmq_consistent_hash_exchange"];
    let broker = RabbitMqOptions { plugins, ..RabbitMqOptions::default() };
    let pair = Pair::start(PostgresOptions::default(), broker).await?;
    let mut report = Report::default();
    for consumer in consumers {
        let command = (consumer.command)(&root.join(FOLDER).join(consumer.folder));
        report
            .record(consumer.name, command, async |command| read(&pair, binary, consumer, command).await)
            .await;
    }
    for producer in producers {
        let command = producer.command(root);
        report
            .record(producer.name, command, async |command| producer.check(&pair, binary, command).await)
            .await;
    }
    Ok(report)
}

#[derive(Default)]
struct Report {
    failed: Vec<&'static str>,
    skipped: Vec<&'static str>,
}

impl Report {
    fn ensure_passed(&self) -> Result<()> {
        ensure!(self.failed.is_empty(), "interoperate with {}", self.failed.join(", "));
        Ok(())
    }

    /// Runs one framework's test and prints the result. The test is skipped if its program could not be
    /// prepared.
    async fn record(
        &mut self,
        name: &'static str,
        command: Result<Command>,
        attempt: impl AsyncFnOnce(Command) -> Result<()>,
    ) {
        let command = match command {
            Ok(command) => command,
            Err(missing) => {
                self.skipped.push(name);
                return println!("{name:<24} skipped: failed to {missing:#}");
            }
        };
        let started = Instant::now();
        match attempt(command).await {
            Ok(()) => println!(
                "{name:<24} {EVENTS} events of {} types read as they were written, in {:.1} s",
                TYPES.len(),
                started.elapsed().as_secs_f64()
            ),
            Err(error) => {
                println!("{name:<24} failed to {error:#}");
                self.failed.push(name);
            }
        }
    }
}

async fn read(pair: &Pair, binary: &Path, consumer: &Consumer, mut command: Command) -> Result<()> {
    let mut scope = pair.scope(consumer.name).await?;
    scope.take_vhost().await?;
    command.env("AMQP_URL", scope.amqp_url()).args(TYPES);
    // Start the consumer first, because its framework declares the exchanges and queues.
    let worker = Worker::start(command)?;
    worker.wait_log("ready", LIMIT).await?;
    let Consumer { preset, type_names, .. } = *consumer;
    let program = Program::new(binary)
        .set("postgres.url", scope.admin_url())
        .set("postgres.slot", scope.name())
        .set("rabbitmq.url", scope.amqp_url())
        .set("message.preset", preset)
        .set("message.type_names", type_names);
    program.expect(&["init"]).await?;
    let mut relay = program.run()?;
    relay.wait_ready(LIMIT).await?;
    let written = write(&scope).await?;
    let seen = eventually("every event", LIMIT, async || {
        let seen = events(&worker.log())?;
        Ok((seen.len() >= written.len()).then_some(seen))
    });
    let seen = seen.await.with_context(|| format!("read what it printed:\n{}", worker.log().join("\n")))?;
    for (id, event) in &written {
        let found = seen.get(id).with_context(|| format!("find the event {id} among those that it read"))?;
        ensure!(found == event, "see the event {id} as it was written: {event:?}, it read {found:?}");
    }
    worker.kill().await?;
    relay.terminate(LIMIT).await.map(drop)
}

/// Maps each event id to its type and payload.
type Events = BTreeMap<String, (String, Value)>;

async fn write(scope: &Scope) -> Result<Events> {
    let insert = "
        insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
        select 'order', (n % 50)::text, ($1::text[])[n % cardinality($1::text[]) + 1],
          json_build_object('aggregate', (n % 50)::text, 'number', n, 'text', 'ä \"quoted\" \\ ' || n), n / 50
        from generate_series(1, $2::int) n
        returning id::text, event_type, payload::text";
    let rows = scope.connect().await?.query(insert, &[&&TYPES[..], &EVENTS]).await.context("write events")?;
    let event = |row: &tokio_postgres::Row| {
        let payload = serde_json::from_str(row.get(2)).context("read a payload")?;
        Ok((row.get(0), (row.get(1), payload)))
    };
    rows.iter().map(event).collect()
}

fn events(lines: &[String]) -> Result<Events> {
    let event = |line: &String| {
        let seen: Value = serde_json::from_str(line).with_context(|| format!("read the line {line:?}"))?;
        let text = |key: &str| seen[key].as_str().unwrap_or_default().to_owned();
        Ok((text("id"), (text("type"), seen["payload"].clone())))
    };
    lines.iter().filter(|line| line.starts_with('{')).map(event).collect()
}

fn python(folder: &Path) -> Result<Command> {
    let mut command = Command::new(languages::python()?);
    command.env("PYTHONPATH", languages::python_packages(folder)?).arg(folder.join("consumer.py"));
    Ok(command)
}

fn node(folder: &Path) -> Result<Command> {
    let mut command = Command::new(languages::node(folder)?);
    command.arg(folder.join("consumer.mjs"));
    Ok(command)
}

fn php(folder: &Path) -> Result<Command> {
    const PACKAGES: &str =
        "php-cli php-amqp php-symfony-amqp-messenger php-symfony-serializer php-symfony-property-access";
    let able = Command::new("php").args(["-r", "exit(extension_loaded('amqp') ? 0 : 1);"]).status();
    ensure!(able.is_ok_and(|status| status.success()), "find PHP with Messenger: apt-get install {PACKAGES}");
    let mut command = Command::new("php");
    command.arg(folder.join("consumer.php"));
    Ok(command)
}

fn java(folder: &Path) -> Result<Command> {
    languages::java(folder, "Shop.Events.Consumer")
}

fn go(folder: &Path) -> Result<Command> {
    languages::go(folder)
}
