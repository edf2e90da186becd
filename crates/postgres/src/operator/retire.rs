//! Counts and deletes the stored events of a relay that is being retired, for `slot drop` and `slot forget`.

use serde::Serialize;

use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::preflight;
use crate::preflight::schema_level::SchemaLevel;

/// The numbers of events that a relay has stored and not sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UnsentEvents {
    /// The number of events that have failed.
    pub quarantined: u64,
    /// The number of spilled events.
    pub waiting: u64,
    /// The number of scheduled events.
    pub scheduled: u64,
}

impl UnsentEvents {
    /// Counts the events of a slot.
    pub async fn count(admin: &Admin, slot: &str) -> Result<Self, Error> {
        Self::query(admin, slot, include_str!("retire/count.sql")).await
    }

    /// Deletes the quarantine rows of a relay that has neither a record nor a slot, and counts the unsent ones. The rows of
    /// discarded and cancelled events only lose their messages, because a new relay of that name must not send them.
    pub async fn delete(admin: &Admin, slot: &str) -> Result<Self, Error> {
        let statement = if SchemaLevel::read(admin).await? >= SchemaLevel::ROUTES {
            include_str!("retire/delete.sql")
        } else {
            include_str!("compat/delete_retired.sql")
        };
        Self::query(admin, slot, statement).await
    }

    async fn query(admin: &Admin, slot: &str, statement: &str) -> Result<Self, Error> {
        if !preflight::has_own_table(admin, "quarantine").await? {
            return Ok(Self::default());
        }
        let (what, slot) = ("look for the relay's stored events", [slot]);
        let found = admin
            .query_within(what, Operation::Relay, SCAN_TIMEOUT, statement, &text_parameters(&slot))
            .await?;
        let count = |column| found[0].get::<_, i64>(column).cast_unsigned();
        Ok(Self {
            quarantined: count("quarantined"),
            waiting: count("waiting"),
            scheduled: count("scheduled"),
        })
    }
}
