//! A test matrix of TLS and authentication settings for both servers.
//!
//! In each case the relay must either deliver an event and stop cleanly, or report the expected error.
//! `doctor` opens its own connections, so it is checked too.

mod fixture;
mod postgres;
mod rabbitmq;
mod servers;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::relay::{Program, Relay};
use fixture::Fixture;

use crate::wait::LIMIT;

/// The expected outcome of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// An event is delivered.
    Delivers,
    /// The relay logs this text and keeps retrying.
    Waits(&'static str),
    /// The relay logs this text and exits.
    Ends(&'static str),
}

/// The result of one case.
#[derive(Clone, Debug)]
pub struct Row {
    /// `postgres` or `rabbitmq`.
    pub side: &'static str,
    /// How the server is configured.
    pub server: String,
    /// How the client is configured.
    pub client: String,
    /// The expected outcome.
    pub expected: Expected,
    /// The observed outcome, or an error if it differs from the expected one.
    pub found: Result<String, String>,
}

/// Runs the whole matrix if `all` is set, or else a representative subset. Calls `on_result` after each case.
pub async fn run(binary: &Path, all: bool, on_result: impl FnMut(&Row)) -> Result<Vec<Row>> {
    let fixture = Fixture::start(binary).await?;
    let mut table = Table { rows: Vec::new(), on_result };
    postgres::run(&fixture, all, &mut table).await.context("try the logins to Postgres")?;
    rabbitmq::run(&fixture, all, &mut table).await.context("try the logins to RabbitMQ")?;
    Ok(table.rows)
}

/// The rows so far.
struct Table<F> {
    rows: Vec<Row>,
    on_result: F,
}

impl<F: FnMut(&Row)> Table<F> {
    /// Runs one case and records its result.
    async fn row(
        &mut self,
        fixture: &Fixture,
        side: &'static str,
        (server, client): (&str, &str),
        program: &Program,
        expected: Expected,
    ) {
        let found = run_case(fixture, side, program, expected).await.map_err(|error| format!("{error:#}"));
        self.push(side, (server, client), expected, found);
    }

    fn push(
        &mut self,
        side: &'static str,
        (server, client): (&str, &str),
        expected: Expected,
        found: Result<String, String>,
    ) {
        let row = Row { side, server: server.to_owned(), client: client.to_owned(), expected, found };
        (self.on_result)(&row);
        self.rows.push(row);
    }
}

async fn run_case(fixture: &Fixture, side: &str, program: &Program, expected: Expected) -> Result<String> {
    let mut relay = program.run()?;
    let found = match expected {
        Expected::Delivers => {
            fixture.expect_delivery(&mut relay).await?;
            fixture.session(side).await?
        }
        Expected::Waits(text) | Expected::Ends(text) => {
            let line = relay.wait_log(text, LIMIT).await?;
            message_of(&line)
        }
    };
    let code = match expected {
        Expected::Ends(_) => relay.wait_exit(LIMIT).await?.code(),
        Expected::Delivers | Expected::Waits(_) => relay.terminate(LIMIT).await?.code(),
    };
    let ended = matches!(expected, Expected::Ends(_));
    ensure!((code == Some(0)) != ended, "the relay ended with {code:?}: {}", relay.log_text());
    check_doctor(program, expected).await?;
    Ok(found)
}

/// Checks that `doctor` reports the same outcome as the relay.
async fn check_doctor(program: &Program, expected: Expected) -> Result<()> {
    let doctor = program.output(&["doctor"]).await?;
    let as_expected = match expected {
        Expected::Delivers => doctor.code == Some(0),
        Expected::Waits(text) | Expected::Ends(text) => {
            doctor.code != Some(0) && format!("{}{}", doctor.stdout, doctor.stderr).contains(text)
        }
    };
    ensure!(as_expected, "doctor disagrees with the relay: {doctor}");
    Ok(())
}

/// Strips the timestamp, level and target from a log line, or the program name from an error.
fn message_of(line: &str) -> String {
    let logged = [" WARN ", " ERROR "].iter().find_map(|level| line.split_once(level)?.1.split_once(": "));
    let message = logged.or_else(|| line.split_once("postrider: "));
    message.map_or(line, |(_, text)| text).to_owned()
}

/// Checks that the relay delivers before and after `change`, which rotates the password and closes the
/// connection.
async fn check_rotation<F: AsyncFnOnce() -> Result<()>>(
    fixture: &Fixture,
    relay: &mut Relay,
    change: F,
) -> Result<String> {
    fixture.expect_delivery(relay).await?;
    let seen = relay.log().len();
    change().await?;
    relay.wait_log_after(seen, "reconnecting", LIMIT).await?;
    fixture.expect_delivery(relay).await?;
    let code = relay.terminate(LIMIT).await?.code();
    ensure!(code == Some(0), "the relay ended with {code:?}: {}", relay.log_text());
    Ok("delivers, before and after".to_owned())
}
