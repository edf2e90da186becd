//! Finds the reasons why a whole comparison proves nothing, whatever its counts. Such a comparison is refused.

use std::collections::BTreeSet;

use postrider_config::ConfigError;
use postrider_terminal::table::quoted_list;

use super::expected::{Candidate, Subscription};

/// What a comparison has observed.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent observations")]
pub(crate) struct Doubts {
    /// The message id of an expected event may not be unique among senders.
    has_plain_ids: bool,
    /// `--bind`, `--exchange` or `--type` has rejected a row.
    has_rejected: bool,
    has_wanted: bool,
    /// A page of a table without a key had fewer rows than when the scan began.
    pub(crate) has_moved_rows: bool,
}

impl Doubts {
    pub(crate) fn observe(&mut self, Candidate { row, expected }: &Candidate) {
        let is_unique =
            row.id.as_deref().is_some_and(is_uuid) || expected.messages.iter().all(|it| is_uuid(&it.id));
        self.has_plain_ids |= expected.is_wanted && !is_unique;
        self.has_rejected |= !expected.is_wanted;
        self.has_wanted |= expected.is_wanted;
    }

    /// `sources` are those under which the ids were looked up. `received` is the id of a message that the consumer has received,
    /// although the options leave it out.
    pub(crate) fn explain(
        &self,
        subscription: &Subscription<'_>,
        sources: &[String],
        received: Option<&str>,
    ) -> Vec<String> {
        let mut doubts = Vec::new();
        if sources.len() > 1 && self.has_plain_ids {
            doubts.push(format!(
                "the consumer has several sources and the ids are not UUIDs, so another sender's message can count as \
                 handled; give its section a source, or give --source with one of {}",
                quoted_list(sources)
            ));
        }
        // A consumer may just have had no event of some kind, so one pattern that matches nothing is no reason by itself.
        let expects_nothing = self.has_rejected && !self.has_wanted && subscription.has_options();
        let is_suspect = received.is_some() || expects_nothing;
        let although = received.map_or_else(String::new, |id| {
            format!(", although the consumer has received the message {id:?}, which the options leave out")
        });
        let is_garbled = |text: &str| self.has_rejected && text.contains([',', '\'', '"', ' ']);
        let unmatched = |values: &[&str]| -> BTreeSet<String> {
            values.iter().filter(|it| is_suspect || is_garbled(it)).map(|it| (*it).to_owned()).collect()
        };
        let (patterns, types) =
            (unmatched(&subscription.unmatched_patterns), unmatched(&subscription.unmatched_types));
        if !patterns.is_empty() {
            doubts.push(format!(
                "no selected row matches --bind {}{although}; give each of the consumer's patterns with a --bind of its \
                 own, or use --type if the routing keys are empty",
                quoted_list(&patterns)
            ));
        }
        if !types.is_empty() {
            doubts.push(format!(
                "no selected row matches --type {}{although}; give each of the consumer's types with a --type of its own",
                quoted_list(&types)
            ));
        }
        if let Some(exchange) = subscription.unmatched_exchange.filter(|_| is_suspect) {
            doubts.push(format!(
                "no selected row matches --exchange {exchange:?}{although}; give the exchange to which the relay publishes \
                 the consumer's events, even if the queue gets them through another one"
            ));
        }
        if expects_nothing {
            doubts.push(
                "the options leave out every selected row, so a loss could not be noticed; correct them, select a longer \
                 period, or describe the consumer in a [[consumer]] section"
                    .to_owned(),
            );
        }
        if self.has_moved_rows {
            doubts.push(
                "rows of a table without a unique key were updated or deleted during the comparison, so some may have \
                 been left out; repeat the command, or add a primary key"
                    .to_owned(),
            );
        }
        doubts
    }
}

/// The error for a comparison that would be meaningless. Its exit code differs from that for a missing event.
pub fn refusal(why: &str) -> ConfigError {
    ConfigError(format!("compare the outbox with the inbox: {why}"))
}

pub(crate) fn is_uuid(text: &str) -> bool {
    let mut digits = text.bytes().filter(|byte| *byte != b'-');
    digits.clone().count() == 32 && digits.all(|byte| byte.is_ascii_hexdigit())
}
