//! What a relay's record belongs to: an identity, and the brokers to which it may publish.
//!
//! A copy of a database cannot be told from the original after a failover or a restore. Its relay is given another broker or
//! virtual host, however, so that is what is compared. [`broker`] decides without I/O.

mod broker;

use serde::Deserialize;

pub use self::broker::{Broker, Comparison};
use super::relay_row::COMMITS_LOCALLY;
use super::source_kind::has_own_table;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

const READ: &str = "read the relay's identity";
const WRITE: &str = "record the relay's identity";

/// The columns `identity` and `brokers` of a relay's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Identity {
    /// A random UUID. A copy has the original's until `postrider identity new` has run.
    pub id: Option<String>,
    /// The brokers of this installation. There is none until a relay has connected to one.
    pub brokers: Vec<Broker>,
    /// False if the relay has no record, or if the schema lacks the columns.
    pub is_recordable: bool,
}

impl Identity {
    /// Reads the record of the relay `slot`. The result is empty if there is none.
    pub async fn read(admin: &Admin, slot: &str) -> Result<Self, Error> {
        if !has_own_table(admin, "relay").await? {
            return Ok(Self::default());
        }
        let rows = admin.query(READ, Operation::Operate, include_str!("identity/read.sql"), &[slot]).await?;
        let Some(row) = rows.first() else { return Ok(Self::default()) };
        serde_json::from_str(row.get("identity")).map_err(|error| Error::outage(READ, error))
    }

    /// Like [`Self::read`], for a caller that reads `postrider.relay` next. That step reports a missing privilege, with the
    /// right fix for its role.
    pub async fn read_if_permitted(admin: &Admin, slot: &str) -> Result<Self, Error> {
        match Self::read(admin, slot).await {
            Err(Error::Stop(_)) => Ok(Self::default()),
            identity => identity,
        }
    }

    /// Gives the relay an identity, unless it has one. The schema must be current.
    pub async fn assign(admin: &Admin, slot: &str) -> Result<(), Error> {
        let statement = format!(
            "update postrider.relay set identity = gen_random_uuid()
             where slot = $1 and identity is null and {COMMITS_LOCALLY}"
        );
        admin.execute(WRITE, Operation::Relay, &statement, slot).await.map(drop)
    }

    /// Replaces the relay's brokers.
    pub async fn set_brokers(admin: &Admin, slot: &str, brokers: &[Broker]) -> Result<(), Error> {
        let statement = "update postrider.relay set brokers = $2::jsonb, identity = coalesce(identity, gen_random_uuid()) where slot = $1";
        admin.execute_with(WRITE, Operation::Relay, statement, &[slot, &to_json(brokers)]).await.map(drop)
    }

    /// Adds what a relay knows about the broker to which it is connected. This never waits for a lock. Returns false if it
    /// must be repeated, because the record is locked, has changed meanwhile, or lacks the columns.
    pub async fn note_connection(admin: &Admin, slot: &str, connected: &Broker) -> Result<bool, Error> {
        let old = Self::read(admin, slot).await?;
        let Some(brokers) = old.after_connecting(connected) else { return Ok(true) };
        if !old.is_recordable {
            return Ok(false);
        }
        let statement = format!(
            "update postrider.relay set brokers = $2::jsonb, identity = coalesce(identity, gen_random_uuid())
             where slot in (select slot from postrider.relay where slot = $1 for update skip locked)
               and coalesce(brokers, '[]') = $3::jsonb and {COMMITS_LOCALLY}"
        );
        let parameters = [slot, &to_json(&brokers), &to_json(&old.brokers)];
        Ok(admin.execute_with(WRITE, Operation::Relay, &statement, &parameters).await? > 0)
    }

    /// Writes this identity into a record that has replaced the one from which it was read.
    pub(crate) async fn restore(&self, admin: &Admin, slot: &str) -> Result<(), Error> {
        let Some(id) = &self.id else { return Ok(()) };
        let statement = "update postrider.relay set identity = $2::uuid, brokers = $3::jsonb where slot = $1";
        admin
            .execute_with(WRITE, Operation::Relay, statement, &[slot, id, &to_json(&self.brokers)])
            .await
            .map(drop)
    }
}

fn to_json(brokers: &[Broker]) -> String {
    serde_json::to_string(brokers).expect("a broker is plain data")
}
