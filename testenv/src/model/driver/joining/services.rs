//! The application and the consumers that run while the sections are edited. They report to the [`Ledger`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use fastrand::Rng;
use tokio::sync::{Mutex, RwLock};
use tokio::time::sleep;

use crate::Sql;
use crate::consumer::{Consumer, Delivery, Queue};
use crate::model::joining::edits::KEYS;
use crate::model::joining::ledger::Ledger;

const CLAIM: &str = "select postrider.inbox_claim($1, $2, content => $3)";

/// A consumer's process.
struct Process {
    queue: String,
    subscription: Consumer,
    started: SystemTime,
    /// The number of deliveries that it has passed to the inbox.
    claimed: usize,
}

pub(super) struct Services {
    pub(super) ledger: RefCell<Ledger>,
    pub(super) is_writing: Cell<bool>,
    /// Each writer shares this lock during a transaction.
    transactions: RwLock<()>,
    /// Whoever holds this lock sees a ledger that agrees with the inbox.
    processes: Mutex<BTreeMap<char, Process>>,
    inbox: Sql,
}

impl Services {
    pub(super) fn new(inbox: Sql) -> Self {
        let (transactions, processes) = Default::default();
        let ledger = RefCell::new(Ledger::new(SystemTime::now()));
        Self { ledger, is_writing: Cell::new(true), transactions, processes, inbox }
    }

    /// Writes events of four aggregates, for whose locks the writers compete.
    pub(super) async fn write(&self, sql: Sql, mut rng: Rng) -> Result<()> {
        while self.is_writing.get() {
            let (key, id) = (KEYS[rng.usize(..KEYS.len())], rng.u8(..2));
            let (kind, event_type) = key.split_once('.').context("split a routing key")?;
            let aggregate = format!("{kind}/{id}");
            // A transaction that has its ID before it gets the lock can commit after one with a higher ID.
            let before = if rng.u8(..4) == 0 { "select txid_current(), pg_sleep(0.04);" } else { "" };
            let transaction = self.transactions.read().await;
            let began = SystemTime::now();
            sql.batch_execute(&format!(
                "begin; {before} select pg_advisory_xact_lock(hashtext('{aggregate}'))"
            ))
            .await?;
            let emit = format!("select postrider.emit('{kind}', '{id}', '{event_type}', '{{}}')::text");
            let event = sql.query_one(&emit, &[]).await.context("write an event")?.get(0);
            if rng.u8(..16) == 0 {
                sql.batch_execute("rollback").await?;
            } else {
                let at = self.ledger.borrow_mut().write(event, aggregate, key, began);
                sql.batch_execute(if rng.u8(..8) == 0 { "select pg_sleep(0.1); commit" } else { "commit" })
                    .await?;
                self.ledger.borrow_mut().commit(at, SystemTime::now());
            }
            drop(transaction);
            sleep(Duration::from_millis(rng.u64(..40))).await;
        }
        Ok(())
    }

    /// Returns a time at which no transaction of a writer is open.
    pub(super) async fn quiet_moment(&self) -> SystemTime {
        let _all = self.transactions.write().await;
        SystemTime::now()
    }

    /// Handles the deliveries of all running consumers. It ends only with an error.
    pub(super) async fn consume(&self) -> Result<()> {
        loop {
            for (name, process) in &mut *self.processes.lock().await {
                let deliveries = process.subscription.since(process.claimed);
                process.claimed += deliveries.len();
                self.handle(*name, &process.queue, &deliveries).await?;
            }
            sleep(Duration::from_millis(30)).await;
        }
    }

    /// Calls `check` with a ledger that has everything that the inbox has.
    pub(super) async fn check(&self, check: impl FnOnce(&mut Ledger) -> Result<()>) -> Result<()> {
        let _processes = self.processes.lock().await;
        check(&mut self.ledger.borrow_mut())
    }

    /// When a consumer was started, if it runs.
    pub(super) async fn started(&self, name: char) -> Option<SystemTime> {
        self.processes.lock().await.get(&name).map(|process| process.started)
    }

    pub(super) async fn start(&self, name: char, queue: &Queue) -> Result<()> {
        if self.started(name).await.is_none() {
            let (subscription, started) = (Consumer::start(queue).await?, SystemTime::now());
            let process = Process { queue: queue.name().to_owned(), subscription, started, claimed: 0 };
            self.processes.lock().await.insert(name, process);
        }
        Ok(())
    }

    /// Stops a consumer once it has handled the deliveries that it has acknowledged.
    pub(super) async fn stop(&self, name: char) -> Result<()> {
        let mut processes = self.processes.lock().await;
        let Some(Process { queue, subscription, claimed, .. }) = processes.remove(&name) else {
            return Ok(());
        };
        self.handle(name, &queue, &subscription.stop().await?[claimed..]).await
    }

    /// The consumer's name in the inbox is that of its queue.
    async fn handle(&self, name: char, queue: &str, deliveries: &[Delivery]) -> Result<()> {
        for delivery in deliveries {
            let id = delivery.message_id();
            let verdict: String = self.inbox.query_one(CLAIM, &[&queue, &id, &delivery.body]).await?.get(0);
            if verdict == "process" {
                self.ledger.borrow_mut().handle(name, id)?;
            } else {
                ensure!(verdict == "duplicate", "the inbox of {name} answers {verdict} for {delivery:?}");
            }
        }
        Ok(())
    }
}
