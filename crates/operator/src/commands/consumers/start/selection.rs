//! Decides which events of the outbox belong to a fill.

use std::slice;

use postrider_config::Config;
use postrider_postgres::consumers::{Owed, Record, State};
use postrider_postgres::literal;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::coverage::full_xid;

use super::claim::Claim;
use super::decision::Purpose;
use super::history::{Flags, sent_time};

#[derive(Clone)]
pub(super) struct Selection {
    /// The patterns whose events are sent, each for the period in which it is owed.
    sent: Vec<Owed>,
    /// The patterns that stay bound, so that the queue gets their events anyway.
    flowing: Vec<Owed>,
    since: Option<String>,
    /// A row from this transaction on may have been written while the patterns were unbound, so it is sent whatever its time.
    recent_xid: Option<i64>,
}

impl Selection {
    pub(super) fn new(record: &Record, claim: &Claim) -> Self {
        let (mut sent, mut flowing) = (record.patterns.clone(), Vec::new());
        if claim.purpose == Purpose::History {
            flowing.extend(sent.extract_if(.., |owed| !owed.awaits_history()));
            flowing.retain(|owed| matches!(owed.state, State::Bound | State::Unbinding));
        }
        Self { sent, flowing, since: claim.since.clone(), recent_xid: claim.oldest_xid }
    }

    /// Leaves out the rows that are selected only for being recent.
    pub(super) fn by_time(self) -> Self {
        Self { recent_xid: None, ..self }
    }

    /// The earliest start of a pattern, or `None` for all retained events.
    pub(super) fn start_us(&self) -> Option<i64> {
        Owed::earliest(&self.sent)
    }

    /// An SQL condition that applies `--since` to the row `o`.
    pub(super) fn condition(&self, outbox: &Outbox) -> Option<String> {
        let (since, xid) = (literal(self.since.as_ref()?), self.recent_xid.unwrap_or(i64::MAX));
        Some(format!("({} >= {since} or {} >= {xid}) is not false", sent_time(outbox), full_xid("o.xmin")))
    }

    /// `route` has the exchange and the routing key of a message, if its row gives them.
    pub(super) fn has(&self, config: &Config, route: Option<(&str, &str)>, flags: &Flags) -> bool {
        let is_routed = |owed: &Owed| {
            let (bound, patterns) = (owed.exchange.as_deref(), slice::from_ref(&owed.pattern));
            route.map(|(exchange, key)| config.routes_to(bound, patterns, exchange, key))
        };
        let is_recent = self.recent_xid.is_some_and(|xid| flags.xid >= xid);
        let is_sent = |owed: &Owed| {
            is_routed(owed) != Some(false) && (owed.includes(flags.sent_us) || is_recent && owed.is_open())
        };
        let has_arrived = |owed: &Owed| {
            is_routed(owed) == Some(true) && flags.sent_us.is_some() && owed.includes(flags.sent_us)
        };
        self.sent.iter().any(is_sent) && !self.flowing.iter().any(has_arrived)
    }
}
