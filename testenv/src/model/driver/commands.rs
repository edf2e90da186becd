//! Runs the operator's commands, and compares their exit codes and counts with the model.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::time::timeout;

use super::Driver;
use super::database::{ADMIN, OPERATOR};
use super::queues::AUDIT;
use crate::model::reference::{EventId, Report, Unread, Wait};
use crate::model::step::{Label, RelayName, Replay, Request, Route, Selector};
use crate::relay::{Output, Program};
use crate::{LIMIT, eventually};

/// How long a statement may wait for a lock of the frozen relay or the replay before the relay continues.
const LOCK_WAIT: Duration = Duration::from_secs(2);

/// The counts that a preview shares with the report of its command.
const PREVIEWED: [&str; 5] = ["/events", "/rows/outbox", "/discarded", "/0/rows", "/stored"];

/// A command line, and the configuration with which it runs.
pub(super) struct Invocation {
    program: Program,
    line: String,
}

/// A command that has ended.
pub(super) struct Finished {
    line: String,
    output: Output,
    /// The same command without `--yes`, which ran just before it.
    preview: Option<Box<Finished>>,
}

impl Driver<'_> {
    pub(super) fn request(
        &self,
        request: Request,
        name: RelayName,
        selector: Selector,
        wait: Wait,
    ) -> Result<Invocation> {
        let command = match request {
            Request::Retry => "quarantine retry",
            Request::Remap => "quarantine retry --remap",
            Request::Park => "quarantine park",
            Request::Discard => "quarantine discard --yes",
            Request::Send => "scheduled send",
            Request::Cancel => "scheduled cancel --yes",
        };
        let selection = match selector {
            Selector::AnyAge => "--older-than 0s".to_owned(),
            Selector::Old => "--older-than 1d".to_owned(),
            Selector::Position(label) => self.position(name, label, 0)?,
            Selector::SecondPosition(label) => self.position(name, label, 1)?,
            _ => self.selection(selector),
        };
        let wait = if request == Request::Cancel { String::new() } else { self.wait(wait) };
        Ok(Invocation {
            program: self.program(name, OPERATOR),
            line: format!("{command} {selection} {wait}"),
        })
    }

    pub(super) async fn replay(
        &self,
        mode: Replay,
        name: RelayName,
        selector: Selector,
        wait: Wait,
    ) -> Result<Finished> {
        let deployment = &self.deployments[name as usize];
        let destination = match mode {
            Replay::ToQueue => format!("--queue {} --bind #", deployment.queues.name(Route::Placed.word())),
            Replay::ToExchange => format!("--exchange {}", deployment.queues.name(AUDIT)),
            Replay::Plain | Replay::DuringUpdate | Replay::DuringVacuum => String::new(),
        };
        let line = format!("replay {} {destination} {}", self.selection(selector), self.wait(wait));
        let (program, table) = (self.program(name, OPERATOR), self.outbox.table);
        let statement = match mode {
            Replay::DuringUpdate => format!("update {table} set event_version = event_version"),
            Replay::DuringVacuum => {
                format!("update {table} set event_version = event_version;vacuum full {table}")
            }
            _ => return Invocation { program, line }.run().await,
        };
        // The command submits one event and then waits for the relay, which is frozen until the rows have moved.
        let program = program.set("limits.in_flight_events", "1");
        let relay = deployment.process.as_ref().context("find the relay")?;
        let last_request = async || -> Result<i64> {
            let query = "select coalesce(pg_sequence_last_value(pg_get_serial_sequence('postrider.command', 'id')), 0)";
            Ok(self.admin.query_one(query, &[]).await?.get(0))
        };
        let before = last_request().await?;
        relay.signal(Signal::SIGSTOP)?;
        let interfere = async {
            eventually("the replay to start", LIMIT, async || {
                Ok((last_request().await? > before).then_some(()))
            })
            .await?;
            let change = async {
                for statement in statement.split(';') {
                    self.admin.batch_execute(statement).await?;
                }
                anyhow::Ok(())
            };
            tokio::pin!(change);
            let early = timeout(LOCK_WAIT, &mut change).await;
            relay.signal(Signal::SIGCONT)?;
            match early {
                Ok(result) => result,
                Err(_) => change.await,
            }
        };
        Ok(tokio::try_join!(Invocation { program, line }.run(), interfere)?.0)
    }

    pub(super) fn erase(&self, selector: Selector, wait: Wait) -> Invocation {
        let line = format!("erase --yes {} {}", self.selection(selector), self.wait(wait));
        Invocation { program: self.program(RelayName::First, OPERATOR), line }
    }

    pub(super) fn prune(&self) -> Invocation {
        Invocation {
            program: self.program(RelayName::First, ADMIN),
            line: "prune --older-than 0s --yes".to_owned(),
        }
    }

    /// Runs an administrator's command that gives up events, and checks its preview.
    pub(super) async fn give_up(&self, name: RelayName, command: &str, report: &Report) -> Result<()> {
        let invocation = Invocation { program: self.program(name, ADMIN), line: format!("{command} --yes") };
        let finished = invocation.run_with_preview().await?;
        ensure!(finished.output.code == Some(0), "{finished}");
        finished.check_preview(report, self.outbox.table)
    }

    /// Runs `slot forget`, which has no JSON output, and checks that its preview names the events that it deletes.
    pub(super) async fn forget(&self, name: RelayName) -> Result<()> {
        let program = self.program(name, ADMIN);
        let preview = program.output(&["slot", "forget"]).await?.stderr;
        let report = program.expect(&["slot", "forget", "--yes"]).await?;
        let agrees = match report.trim_end().split_once("; deleted ") {
            Some((_, events)) => preview.contains(&format!("and {events}")),
            None => !preview.contains("unsent"),
        };
        ensure!(agrees, "postrider slot forget has announced {preview:?}, but reports {report:?}");
        Ok(())
    }

    fn selection(&self, selector: Selector) -> String {
        match selector {
            Selector::Id(label) => format!("--id {}", self.ids[&EventId(label, 0)]),
            Selector::Aggregate(aggregate) => format!("--aggregate {aggregate}"),
            Selector::Type(route) => format!("--type {route}"),
            Selector::Reason(reason) => format!("--reason {reason}"),
            Selector::AnyAge => "--since 1d".to_owned(),
            Selector::Old => "--until 1d".to_owned(),
            Selector::All | Selector::Position(_) | Selector::SecondPosition(_) => "--all".to_owned(),
        }
    }

    /// Selects a copy of an event by the position that a list has printed.
    fn position(&self, name: RelayName, label: Label, skipped: usize) -> Result<String> {
        let id = &self.ids[&EventId(label, 0)];
        let listed = self.deployments[name as usize]
            .listed
            .iter()
            .flat_map(|listed| &listed.positions)
            .filter(|(other, _)| other == id);
        let mut positions: Vec<_> = listed.map(|(_, position)| position).collect();
        positions.sort_by_key(|position| {
            position.split('/').map(|part| u64::from_str_radix(part, 16).ok()).collect::<Vec<_>>()
        });
        Ok(format!("--position {}", positions.get(skipped).context("find the event's position")?))
    }

    fn wait(&self, wait: Wait) -> String {
        match wait {
            Wait::Fully | Wait::Needless => format!("--wait {}", self.patience.as_secs().min(100)),
            Wait::Briefly => "--wait 1".to_owned(),
            Wait::No => "--no-wait".to_owned(),
        }
    }
}

impl Invocation {
    /// Runs the command with `--json`.
    pub(super) async fn run(self) -> Result<Finished> {
        let arguments: Vec<_> = self.line.split_whitespace().chain(["--json"]).collect();
        Ok(Finished {
            output: self.program.output(&arguments).await?,
            line: arguments.join(" "),
            preview: None,
        })
    }

    /// Like [`Self::run`], but first runs the preview if the command needs a confirmation.
    pub(super) async fn run_with_preview(self) -> Result<Finished> {
        if !self.line.contains("--yes") {
            return self.run().await;
        }
        let line = self.line.replace("--yes", if self.line.starts_with("prune") { "--dry-run" } else { "" });
        let preview = Self { program: self.program.clone(), line }.run().await?;
        Ok(Finished { preview: Some(Box::new(preview)), ..self.run().await? })
    }
}

impl Finished {
    /// Compares the command's result with `report`. `table` is the name of the outbox.
    pub(super) fn check(&self, report: &Report, table: &str) -> Result<()> {
        let (Self { line, output, .. }, json) = (self, self.json());
        ensure!(
            output.code == Some(i32::from(report.fails)),
            "postrider {line} must {}, but has {output}",
            if report.fails { "fail" } else { "succeed" }
        );
        for &(pointers, count) in &report.counts {
            let pointers = pointers.replace("outbox", table);
            let found: Option<u64> =
                pointers.split(" + ").map(|pointer| json.pointer(pointer)?.as_u64()).sum();
            ensure!(
                found == Some(count as u64),
                "postrider {line} must report {count} as {pointers}, but has {output}"
            );
        }
        if let Some(word) = report.warning {
            ensure!(output.stderr.contains(word), "postrider {line} must mention {word:?}, but has {output}");
        }
        self.check_unread(report)?;
        self.check_preview(report, table)
    }

    /// Checks that the preview has announced what the command then did.
    fn check_preview(&self, report: &Report, table: &str) -> Result<()> {
        let Some(preview) = &self.preview else { return Ok(()) };
        let (announced, done) = (preview.json(), self.json());
        // The model leaves this count open if the relay may notice a cancellation between the two commands.
        let is_open = |pointer: &str| {
            pointer == "/discarded" && report.counts.iter().all(|(known, _)| *known != pointer)
        };
        for pointer in PREVIEWED.into_iter().filter(|pointer| !is_open(pointer)) {
            let pointer = pointer.replace("outbox", table);
            ensure!(
                announced.pointer(&pointer) == done.pointer(&pointer),
                "{pointer} differs: {preview}\n{self}"
            );
        }
        preview.check_unread(report)
    }

    fn check_unread(&self, report: &Report) -> Result<()> {
        let Some(expected @ Unread { least, most, has_hidden }) = report.unread else { return Ok(()) };
        let json = self.json();
        let unread = usize::try_from(json["unread"].as_u64().unwrap_or(0))?;
        let agrees = if json["may_be_more"] == true {
            (least..=most).contains(&unread)
        } else {
            unread == least && !has_hidden
        };
        ensure!(agrees, "the unread events must be reported as {expected:?}, but {self}");
        Ok(())
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.output.stdout).unwrap_or(Value::Null)
    }
}

impl fmt::Display for Finished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "postrider {} had {}", self.line, self.output)
    }
}
