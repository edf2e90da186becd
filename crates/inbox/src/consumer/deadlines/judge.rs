//! Decides what happens to a wait for the database, and to the subscription. It performs no I/O and reads no clock.
//!
//! The libraries of all languages are tested against the same cases, in `tests/deadlines.json`.
//!
//! # A wait that reaches the deadline
//!
//! | The loop waits for | The loop |
//! | --- | --- |
//! | A connection, while other statements are answered | Tries again |
//! | A connection otherwise, or one of the library's statements | Reports `database`, and continues on a new connection |
//! | The commit of a handler or of a deferral | Reports `database`, and keeps waiting until the server says that the transaction is over |
//!
//! # Unsubscribing
//!
//! The rules have three aims, in this order: no message reaches a delivery limit, a healthy process takes over, and the
//! queue keeps a consumer.
//!
//! | A loop that cannot use the database | What it does |
//! | --- | --- |
//! | It is the only consumer. | It stays, because nobody could take over, and the broker would delete an auto-delete queue. |
//! | It holds no messages. | It unsubscribes at the deadline, so that it is not given the messages of another process. |
//! | It holds messages. | It unsubscribes 10 s after the deadline. |
//! | It has unsubscribed, and the queue has no consumer. | It waits for the database, so the first process that recovers gets the queue. |
//! | It is given messages that were already requeued in this outage. | It keeps them, to save their deliveries. If it sees another process subscribe, it waits for the deadline and 10 s again, and then unsubscribes. |
//!
//! Partitions have no delivery limit. A loop subscribes to them again if they have no consumer, and keeps offering
//! their messages to other processes until one can work.

use std::time::Duration;

/// The time by which a loop with messages stays longer than one without. It covers the time that an idle loop needs to
/// notice an outage and to ask for the other consumers.
const HEAD_START: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The library waits for a connection, or for the first answer on it.
    Starting,
    /// It waits for a later statement, a rollback, or a commit that needs no standby.
    Library,
    /// It waits for the commit of a transaction that has a ticket.
    Commit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Make the loop unready, and keep waiting for as long as the server has the transaction.
    Unready,
    /// End the wait, and make the loop unready.
    Abort,
    /// Only end the wait.
    Discard,
}

/// What a loop knows about the other consumers of its queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peers {
    /// The time since a consumer last subscribed, or since this loop last gave up its subscription.
    pub(crate) joined_ago: Duration,
    /// The time since the loop received a redelivered message.
    pub(crate) redelivered_ago: Duration,
    /// Whether the queue has partitions, which have no delivery limit.
    pub(crate) partitions: bool,
    /// Whether the broker has shown that the queue has no other consumer, not even a standby.
    pub(crate) alone: bool,
}

/// Judges a wait that has reached the deadline. `answered` is whether the database has recently answered other
/// transactions of the loop.
pub(crate) fn judge(phase: Phase, answered: bool) -> Verdict {
    match phase {
        Phase::Starting if answered => Verdict::Discard,
        Phase::Starting | Phase::Library => Verdict::Abort,
        // The server would keep a committing session, and the next attempt would open another.
        Phase::Commit => Verdict::Unready,
    }
}

/// Whether a loop has been unable to work for so long that it asks for its [`Peers`].
///
/// If an outage affects all processes, those that hold no messages leave first. RabbitMQ would otherwise pass the
/// messages on to them, which uses up a delivery.
pub(crate) fn is_overdue(unable: Duration, deadline: Duration, holds: bool) -> bool {
    unable >= deadline + if holds { HEAD_START } else { Duration::ZERO }
}

/// Whether a loop that has been unable to work for so long gives up its subscription.
pub(crate) fn must_resign(unable: Duration, deadline: Duration, holds: bool, peers: Peers) -> bool {
    // A message that arrives this late was probably given up in the same outage, by this loop or another.
    // That does not apply to a standby that was about to leave.
    let late = deadline + HEAD_START / 2;
    let was_passed_on =
        unable.saturating_sub(peers.redelivered_ago) >= late && peers.redelivered_ago <= peers.joined_ago;
    // An idle loop that has subscribed during the outage is there because nobody else was.
    let is_last = peers.joined_ago < unable;
    let must_stay = if holds { was_passed_on && !peers.partitions } else { is_last };
    is_overdue(unable.min(peers.joined_ago), deadline, holds) && !must_stay && !peers.alone
}

/// Whether a loop that has left, and still cannot work, returns to a queue that has no consumer.
///
/// It would then keep its messages, and so block a standby that recovers first. Only partitions move on.
pub(crate) fn may_return(partitions: bool) -> bool {
    partitions
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use super::*;

    fn cases(list: &str) -> Vec<Value> {
        let table = serde_json::from_str(include_str!("../../../tests/deadlines.json")).unwrap();
        field(&table, list).unwrap()
    }

    fn field<T: DeserializeOwned>(case: &Value, name: &str) -> Option<T> {
        serde_json::from_value(case[name].clone()).unwrap()
    }

    #[test]
    fn every_late_wait_has_its_verdict() {
        // The other cases need no judge here. A shutdown aborts the tasks, and a timer ends a handler.
        let applies =
            |case: &Value| case["late"] == true && case["stopping"] != true && case["ended"] != true;
        let phases = [("starting", Phase::Starting), ("library", Phase::Library), ("commit", Phase::Commit)];
        for (name, phase) in phases {
            let has_phase = |case: &Value| case["phases"].as_array().unwrap().contains(&name.into());
            let cases: Vec<_> = cases("judge").into_iter().filter(applies).filter(has_phase).collect();
            assert!(!cases.is_empty(), "{name}");
            for case in cases {
                let verdict = format!("{:?}", judge(phase, case["answered"] == true)).to_lowercase();
                assert_eq!(case["expect"], verdict, "{} ({name})", case["name"]);
            }
        }
    }

    #[test]
    fn a_loop_returns_only_where_it_may() {
        for case in cases("return") {
            let returns = may_return(case["partitions"] == true);
            assert_eq!(case["expect"], returns, "{}", case["name"]);
        }
    }

    #[test]
    fn a_loop_resigns_in_time() {
        for case in cases("resign") {
            let seconds = |name| field(&case, name).map_or(Duration::MAX, Duration::from_secs);
            let peers = Peers {
                joined_ago: seconds("joined_ago_s"),
                redelivered_ago: seconds("redelivered_ago_s"),
                partitions: case["partitions"] == true,
                alone: case["alone"] == true,
            };
            let resigns =
                must_resign(seconds("unable_s"), Duration::from_secs(35), case["holds"] == true, peers);
            assert_eq!(case["expect"], resigns, "{}", case["name"]);
        }
    }
}
