//! Runs the operator's commands, and compares their exit codes and counts with the model.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::time::timeout;

use super::Driver;
use super::database::{ADMIN, OPERATOR};
use super::queues::AUDIT;
use crate::model::reference::{EventId, Report, Wait};
use crate::model::step::{Label, RelayName, Replay, Request, Route, Selector};
use crate::relay::Program;
use crate::{LIMIT, eventually};

/// How long a statement may wait for a lock of the frozen relay or the replay before the relay continues.
const LOCK_WAIT: Duration = Duration::from_secs(2);

impl Driver<'_> {
    pub(super) async fn request(
        &self,
        request: Request,
        name: RelayName,
        selector: Selector,
        report: &Report,
    ) -> Result<()> {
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
        let wait = if request == Request::Cancel { String::new() } else { self.wait(report) };
        self.check(&self.program(name, OPERATOR), &format!("{command} {selection} {wait}"), report).await
    }

    pub(super) async fn replay(
        &self,
        mode: Replay,
        name: RelayName,
        selector: Selector,
        report: &Report,
    ) -> Result<()> {
        let deployment = &self.deployments[name as usize];
        let destination = match mode {
            Replay::ToQueue => format!("--queue {}", deployment.queues.name(Route::Placed.word())),
            Replay::ToExchange => format!("--exchange {}", deployment.queues.name(AUDIT)),
            Replay::Plain | Replay::DuringUpdate | Replay::DuringVacuum => String::new(),
        };
        let command = format!("replay {} {destination} {}", self.selection(selector), self.wait(report));
        let (program, table) = (self.program(name, OPERATOR), self.outbox.table);
        let statement = match mode {
            Replay::DuringUpdate => format!("update {table} set event_version = event_version"),
            Replay::DuringVacuum => {
                format!("update {table} set event_version = event_version;vacuum full {table}")
            }
            _ => return self.check(&program, &command, report).await,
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
        tokio::try_join!(self.check(&program, &command, report), interfere).map(drop)
    }

    pub(super) async fn erase(&self, selector: Selector, report: &Report) -> Result<()> {
        let command = format!("erase --yes {} {}", self.selection(selector), self.wait(report));
        self.check(&self.program(RelayName::First, OPERATOR), &command, report).await
    }

    pub(super) async fn prune(&self, report: &Report) -> Result<()> {
        self.check(&self.program(RelayName::First, ADMIN), "prune --older-than 0s --yes", report).await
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

    fn wait(&self, report: &Report) -> String {
        match report.wait {
            Wait::Fully => format!("--wait {}", self.patience.as_secs().min(100)),
            Wait::Briefly => "--wait 1".to_owned(),
            Wait::No => "--no-wait".to_owned(),
        }
    }

    /// Runs a command with `--json`, and compares its result with `report`.
    async fn check(&self, program: &Program, command: &str, report: &Report) -> Result<()> {
        let arguments: Vec<_> = command.split_whitespace().chain(["--json"]).collect();
        let output = program.output(&arguments).await?;
        let (json, command) =
            (serde_json::from_str(&output.stdout).unwrap_or(Value::Null), arguments.join(" "));
        let is_expected = |fails| output.code == Some(i32::from(fails));
        ensure!(
            report.fails.map_or_else(|| is_expected(false) || is_expected(true), is_expected),
            "postrider {command} must {}, but has {output}",
            if report.fails == Some(true) { "fail" } else { "succeed" }
        );
        for &(pointer, count) in &report.counts {
            let pointer = pointer.replace("outbox", self.outbox.table);
            let found = json.pointer(&pointer).and_then(Value::as_u64);
            ensure!(
                found == Some(count as u64),
                "postrider {command} must report {count} as {pointer}, but has {output}"
            );
        }
        if let Some(word) = report.warning {
            ensure!(
                output.stderr.contains(word),
                "postrider {command} must mention {word:?}, but has {output}"
            );
        }
        Ok(())
    }
}
