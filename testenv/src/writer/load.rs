//! Parameters of the generated workload.

use std::ops::RangeInclusive;

use anyhow::{Context as _, Result};
use tokio_postgres::Client;

const DEFERRED: &str = "
create table shop.account (id integer primary key);
insert into shop.account values (1);
create table shop.payment (account integer references shop.account initially deferred);
create table shop.refund ()";

/// A row of `shop.refund` queues the check of a foreign key from within another deferred trigger.
const DEFERRED_TRIGGER: &str = "
create function shop.pay() returns trigger language plpgsql as 'begin insert into shop.payment values (1); return null; end';
create constraint trigger pay after insert on shop.refund initially deferred for each row execute function shop.pay()";

/// The shape and rate of the workload.
#[derive(Clone, Debug)]
pub struct Load {
    /// How many different orders the events belong to.
    pub orders: u32,
    /// How many connections write at once.
    pub writers: u32,
    /// Events in one transaction.
    pub events: RangeInclusive<u32>,
    /// The share of transactions that are rolled back at their end, from 0 to 1.
    pub rolled_back: f64,
    /// The share of events that are followed by one more, written in a savepoint and rolled back with it.
    pub savepoints: f64,
    /// The share of transactions that use deferred constraints or block their checks. See [`Self::create_constraints`].
    pub deferred: f64,
    /// The share of events whose payload is SQL NULL.
    pub null_payloads: f64,
    /// The size of a payload, at least about a hundred bytes.
    pub payload_bytes: usize,
    /// The combined rate of all writers. `None` means unlimited.
    pub transactions_per_second: Option<f64>,
    /// The outbox table.
    pub outbox: String,
    /// The random seed.
    pub seed: u64,
}

impl Load {
    /// Creates the tables that [`Self::deferred`] needs.
    pub async fn create_constraints(sql: &Client) -> Result<()> {
        sql.batch_execute(DEFERRED).await.context("create the deferred constraints")
    }

    /// Adds a deferred trigger to those tables. The polling trigger takes a shorter path as long as there is none.
    pub async fn create_deferred_trigger(sql: &Client) -> Result<()> {
        sql.batch_execute(DEFERRED_TRIGGER).await.context("create the deferred trigger")
    }
}

impl Default for Load {
    fn default() -> Self {
        Self {
            orders: 200,
            writers: 4,
            events: 1..=4,
            rolled_back: 0.1,
            savepoints: 0.1,
            deferred: 0.0,
            null_payloads: 0.02,
            payload_bytes: 300,
            transactions_per_second: None,
            outbox: "postrider.outbox".to_owned(),
            seed: 1,
        }
    }
}
