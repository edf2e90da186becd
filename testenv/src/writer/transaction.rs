//! Generates random transactions and executes them.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, Statement, Transaction};

use super::ledger;
use super::load::Load;
use crate::Sql;

/// A transaction that takes longer is treated as a lost connection.
const LIMIT: Duration = Duration::from_secs(60);

/// Ways to end a transaction. The account is locked last, so that no deadlock results.
const ENDINGS: [&str; 4] = [
    "select from shop.account for update; select pg_sleep(0.02)",
    "insert into shop.payment values (1)",
    "insert into shop.refund default values",
    "insert into shop.payment values (1); set constraints all immediate",
];

/// The planned contents of one transaction.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Plan {
    events: Vec<PlannedEvent>,
    ending: Option<&'static str>,
    commit: bool,
}

/// One event, and whether a savepoint around it is rolled back.
#[derive(Clone, Debug, PartialEq)]
struct PlannedEvent {
    order: String,
    payload: Option<String>,
    headers: Option<String>,
    correlation_id: Option<String>,
    traceparent: Option<String>,
    undone: bool,
}

/// How a transaction ended.
#[derive(Debug)]
pub(super) enum Outcome {
    Committed {
        message_ids: Vec<String>,
        at: Instant,
    },
    RolledBack,
    /// The server chose this transaction to end a deadlock.
    Deadlock,
    /// The connection was lost, so the outcome is unknown.
    Lost,
}

impl Plan {
    pub(super) fn generate(load: &Load, random: &mut fastrand::Rng) -> Self {
        let count = random.u32(load.events.clone());
        let mut orders: Vec<u32> = (0..count).map(|_| random.u32(0..load.orders)).collect();
        // A consistent lock order makes deadlocks rare.
        orders.sort_unstable();
        let mut events = Vec::new();
        for order in orders {
            events.push(PlannedEvent::generate(order, load, random));
            if random.f64() < load.savepoints {
                events.push(PlannedEvent { undone: true, ..PlannedEvent::generate(order, load, random) });
            }
        }
        let is_deferred = load.deferred > 0.0 && random.f64() < load.deferred;
        let ending = is_deferred.then(|| ENDINGS[random.usize(..ENDINGS.len())]);
        Self { events, ending, commit: random.f64() >= load.rolled_back }
    }
}

impl PlannedEvent {
    fn generate(order: u32, load: &Load, random: &mut fastrand::Rng) -> Self {
        let customer = random.u32(1..1_000);
        let trace = random.u128(1..);
        let mut sometimes = |text: String| random.bool().then_some(text);
        let headers = sometimes(format!(r#"{{"channel":"web","attempt":{customer},"gift":true}}"#));
        let correlation_id = sometimes(format!("cart-{customer}"));
        let traceparent = sometimes(format!("00-{trace:032x}-{customer:016x}-01"));
        Self {
            order: format!("{order}"),
            payload: (random.f64() >= load.null_payloads)
                .then(|| payload(load.payload_bytes, customer, random)),
            headers,
            correlation_id,
            traceparent,
            undone: false,
        }
    }
}

/// Builds JSON that would change if it were parsed and serialized again: irregular spaces, a repeated key, a
/// very large number and optional escapes.
fn payload(bytes: usize, customer: u32, random: &mut fastrand::Rng) -> String {
    let total = random.u32(..);
    let head = format!(
        r#"{{ "customer":{customer},  "total": {total}.10, "n":1e2,"n":12345678901234567890123, "s":"\u00e9é\/","note":""#
    );
    let filling = bytes.saturating_sub(head.len() + 3);
    let note: String = (0..filling).map(|_| random.lowercase()).collect();
    format!("{head}{note}\" }}")
}

/// A writer's connection, with the statement prepared on it.
pub(super) struct Connection {
    sql: Sql,
    event: Statement,
}

impl Connection {
    pub(super) async fn connect(url: &str, outbox: &str) -> Result<Self> {
        let sql = Sql::connect(url).await?;
        let event = timeout(LIMIT, sql.prepare(&ledger::event(outbox))).await.context("prepare in time")?;
        Ok(Self { sql, event: event.context("prepare the statement that writes an event")? })
    }

    /// Executes the transaction. Lost connections and deadlocks are outcomes; any other failure is an error.
    pub(super) async fn execute(&mut self, plan: &Plan) -> Result<Outcome> {
        match timeout(LIMIT, self.try_execute(plan)).await {
            Err(_) => Ok(Outcome::Lost),
            Ok(Ok(outcome)) => Ok(outcome),
            Ok(Err(error)) if is_lost(&error) => Ok(Outcome::Lost),
            Ok(Err(error)) if error.code() == Some(&SqlState::T_R_DEADLOCK_DETECTED) => Ok(Outcome::Deadlock),
            Ok(Err(error)) => Err(error).context("write a transaction"),
        }
    }

    async fn try_execute(&mut self, plan: &Plan) -> Result<Outcome, Error> {
        let mut transaction = self.sql.transaction().await?;
        let mut message_ids = Vec::new();
        for planned in &plan.events {
            if planned.undone {
                let savepoint = transaction.savepoint("undone").await?;
                planned.write(&savepoint, &self.event).await?;
                savepoint.rollback().await?;
            } else {
                message_ids.push(planned.write(&transaction, &self.event).await?);
            }
        }
        if let Some(ending) = plan.ending {
            transaction.batch_execute(ending).await?;
        }
        if !plan.commit {
            transaction.rollback().await?;
            return Ok(Outcome::RolledBack);
        }
        let at = Instant::now();
        transaction.commit().await?;
        Ok(Outcome::Committed { message_ids, at })
    }
}

impl PlannedEvent {
    async fn write(&self, transaction: &Transaction<'_>, event: &Statement) -> Result<String, Error> {
        let PlannedEvent { order, payload, headers, correlation_id, traceparent, undone: _ } = self;
        let row =
            transaction.query_one(event, &[order, payload, headers, correlation_id, traceparent]).await?;
        Ok(row.get(0))
    }
}

/// Whether the connection failed (SQLSTATE class 08 or a client-side error) or the server is shutting down
/// (57P).
fn is_lost(error: &Error) -> bool {
    match error.code() {
        Some(code) => code.code().starts_with("08") || code.code().starts_with("57P"),
        None => error.is_closed() || error.as_db_error().is_none(),
    }
}
