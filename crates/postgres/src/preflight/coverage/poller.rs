//! The state of a polling relay, as `postrider.polling_status` reports it.

use std::collections::BTreeMap;

use postrider_relay::{FollowedTable, Lsn, RelationName};
use serde::Deserialize;

use crate::error::{FatalProblem, Reason};
use crate::sql::position::lsn_or_zero;
use crate::sql::target::{RelayTarget, TableName};

/// The position, backlog and triggers of a polling relay.
#[derive(Clone, Debug, Deserialize)]
pub struct PollerFacts {
    /// Every lower position is delivered or quarantined.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub confirmed: Lsn,
    /// The position after the last committed event.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub end: Lsn,
    /// Whether a relay has the lease.
    pub leased: bool,
    /// Committed events that are not acknowledged. Above 10,000 this is an estimate.
    pub pending_events: u64,
    /// The age of the oldest of them, or 0.
    pub oldest_pending_seconds: f64,
    /// The version of the relay that last took the lease, from release 0.3 on.
    pub(crate) relay_version: Option<String>,
    sequence_problem: Option<String>,
    /// Whether `postrider.command` has a working trigger.
    captures_requests: bool,
    /// The name that each table had when its trigger was created. The first has the number 1.
    tables: Vec<String>,
    /// The current name of each table that still has its trigger, by number.
    current_names: BTreeMap<u32, String>,
    /// Whether the database has a replication slot with the relay's name.
    #[serde(skip)]
    pub(crate) has_slot: bool,
}

impl PollerFacts {
    /// The tables by the number that their captured rows carry. A captured row is an event even if its table has
    /// since been renamed, dropped or removed from the configuration.
    pub fn followed_tables(&self, target: &RelayTarget) -> Vec<FollowedTable> {
        let follow = |(number, original): (u32, &String)| {
            let current = self.current_names.get(&number).and_then(|name| name.parse().ok());
            let name =
                current.filter(|name| target.tables().contains(name)).or_else(|| original.parse().ok());
            let TableName { schema, table } = name.unwrap_or_else(|| target.tables()[0].clone());
            FollowedTable { oid: number, name: RelationName::new(&schema, &table), until: None }
        };
        (1..).zip(&self.tables).map(follow).collect()
    }

    pub(crate) fn check_sequence(&self) -> Result<(), FatalProblem> {
        check_sequence(self.sequence_problem.as_deref())
    }

    pub(crate) fn check_captures_requests(&self) -> Result<(), FatalProblem> {
        if self.captures_requests {
            return Ok(());
        }
        let what = "the polling trigger on postrider.command is missing or disabled";
        let why = "the relay would not receive requests, so none can be submitted";
        Err(FatalProblem::new(Reason::PublicationWithoutTable, what, why).fix("postrider init"))
    }

    /// Fails if an interrupted switch has left a slot behind. That does not prevent the relay from running.
    pub(crate) fn check_no_slot(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        if !self.has_slot {
            return Ok(());
        }
        let what = format!("the replication slot {} exists, but the relay polls", target.slot());
        let why = "unless a switch is in progress, the slot retains WAL until you drop it";
        Err(FatalProblem::new(Reason::SlotKind, what, why).fix("postrider slot drop --yes"))
    }
}

/// Converts the result of `postrider.sequence_problem`.
pub(crate) fn check_sequence(problem: Option<&str>) -> Result<(), FatalProblem> {
    let Some(problem) = problem else { return Ok(()) };
    let what = format!("the sequence postrider.captured_seq_seq {problem}");
    let why = "new events can get numbers that the relay has already passed; the fix restores the sequence and gives \
        those events new numbers";
    Err(FatalProblem::new(Reason::SlotReplaced, what, why).fix("postrider init"))
}
