//! Tests `outbox.preset` with real framework producers, which write to their own outbox tables.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Queue, QueueKind};
use testenv::relay::Program;
use testenv::{Pair, languages};

use super::{EVENTS, Events, LIMIT, TYPES, events};

/// Each producer has a directory here. `DATABASE_URL=… PROGRAM init` creates its tables, and `PROGRAM write
/// NUMBER TYPE…` writes and prints events.
const FOLDER: &str = "testenv/producers";

/// A framework's producer program.
pub(super) struct Producer {
    pub(super) name: &'static str,
    /// The name of both the outbox preset and the program's directory.
    preset: &'static str,
    command: fn(&Path) -> Result<Command>,
    /// The exchange that the preset publishes to.
    exchange: &'static str,
}

pub(super) const PRODUCERS: [Producer; 2] = [
    Producer {
        name: "modulith-producer",
        preset: "modulith",
        command: |folder| languages::java(folder, "Shop.Events.Producer"),
        exchange: "postrider",
    },
    Producer { name: "watermill-producer", preset: "watermill", command: languages::go, exchange: "events" },
];

impl Producer {
    /// Builds the program and returns a command that runs it.
    pub(super) fn command(&self, root: &Path) -> Result<Command> {
        (self.command)(&root.join(FOLDER).join(self.preset))
    }

    /// Checks that every event that the producer writes is delivered unchanged.
    pub(super) async fn check(&self, pair: &Pair, binary: &Path, mut command: Command) -> Result<()> {
        let mut scope = pair.scope(self.name).await?;
        scope.take_vhost().await?;
        command.env("DATABASE_URL", scope.admin_url());
        let mut init = Command::new(command.get_program());
        init.args(command.get_args()).arg("init").env("DATABASE_URL", scope.admin_url());
        output(init).await?;
        let queue = Queue::bound(&scope.amqp_url(), "events", QueueKind::Classic, self.exchange).await?;
        let program = Program::new(binary)
            .set("postgres.url", scope.admin_url())
            .set("postgres.slot", scope.name())
            .set("rabbitmq.url", scope.amqp_url())
            .set("outbox.preset", self.preset);
        program.expect(&["init"]).await?;
        let mut relay = program.run()?;
        relay.wait_ready(LIMIT).await?;
        command.args(["write", &EVENTS.to_string()]).args(TYPES);
        let written = output(command).await?;
        let written = events(&written.lines().map(str::to_owned).collect::<Vec<_>>())?;
        ensure!(!written.is_empty(), "find any event in the producer's output");
        let mut seen = Events::new();
        while seen.len() < written.len() {
            let delivery = queue.wait_take(LIMIT).await.with_context(|| {
                format!(
                    "{} of {} have arrived; the relay says:\n{}",
                    seen.len(),
                    written.len(),
                    relay.log().join("\n")
                )
            })?;
            let payload = serde_json::from_slice(&delivery.body).context("read a body")?;
            let event_type = delivery.properties.message_type.clone().unwrap_or_default();
            seen.insert(delivery.message_id().to_owned(), (event_type, payload));
        }
        ensure!(seen == written, "read the events as they were written: {:?}", seen.iter().next());
        relay.terminate(LIMIT).await.map(drop)
    }
}

async fn output(mut command: Command) -> Result<String> {
    let done =
        tokio::task::spawn_blocking(move || command.output()).await.context("wait for the producer")?;
    let done = done.context("start the producer")?;
    // The Java program prints its errors to stdout.
    let printed = String::from_utf8_lossy(&[&*done.stderr, &*done.stdout].concat()).into_owned();
    ensure!(done.status.success(), "run the producer: {printed}");
    String::from_utf8(done.stdout).context("read what it printed")
}
