//! Decides what the watchdog does about a wait for the database. It performs no I/O and reads no clock.
//!
//! The libraries of all languages are tested against the same cases, in `tests/watchdog.json`.
//!
//! # A connection that is silent until the deadline
//!
//! | The loop waits for | The server shows | The loop |
//! | --- | --- | --- |
//! | Anything | The session is working | Keeps waiting |
//! | A commit | The session waits for a synchronous standby | Keeps waiting, and reports `database` |
//! | A connection, or one of the library's statements | Anything else | Continues on a new connection |
//! | A handler's statement or a commit | The session is gone or idle | Continues on a new connection |
//! | A handler's statement or a commit | Nothing, because heartbeats fail | Keeps waiting, and reports `database` unless other statements are answered |
//!
//! # Unsubscribing
//!
//! The rules have three aims, in this order: no message reaches a delivery limit, a healthy process takes over, and the
//! queue keeps a consumer.
//!
//! | A loop that cannot use the database | What it does |
//! | --- | --- |
//! | It holds no messages. | It unsubscribes at the deadline, so that it is not given the messages of another process. |
//! | It holds messages. | It unsubscribes 10 s after the deadline. |
//! | It has unsubscribed, and the queue has no consumer. | It waits for the database, so the first process that recovers gets the queue. |
//! | It is given messages that were already requeued in this outage. | It keeps them, to save their deliveries. If it sees another process subscribe, it waits for the deadline and 10 s again, and then unsubscribes. |
//!
//! Partitions have no delivery limit. A loop subscribes to them again if they have no consumer, and keeps offering
//! their messages to other processes until one can work.

use std::time::Duration;

use serde::Deserialize;

/// The time by which a loop with messages stays longer than one without. It covers the time that an idle loop needs to
/// notice an outage and to ask for the other consumers.
const HEAD_START: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Phase {
    /// The library waits for a connection, or for the first answer on it.
    Starting,
    /// It waits for a later statement, or for a rollback.
    Library,
    /// A commit may have been sent.
    Commit,
    Handler,
    /// The watchdog has ended the wait, but the task has not noticed.
    Aborted,
    /// The transaction is the watchdog's own.
    Heartbeat,
}

/// What a heartbeat has seen of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Seen {
    Working,
    /// It waits for a synchronous standby.
    Committing,
    Idle,
    Transferring,
    Gone,
    Unknown,
}

/// Whether a handler is waiting for the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Waiting {
    Yes,
    No,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    Wait,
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
}

/// A handler or a commit is aborted only if the server has shown that no answer will come.
///
/// `late` means that the connection has shown no sign of life for the whole deadline, and `seen` has the observations
/// since the last sign. `traffic` is whether the driver would show bytes that move during a statement. `answered` is
/// whether the database has recently answered other transactions of the loop.
pub(crate) fn judge(
    phase: Phase,
    late: bool,
    seen: &[Seen],
    waiting: Waiting,
    traffic: bool,
    answered: bool,
) -> Verdict {
    let is_dead = |seen| matches!(seen, Seen::Idle | Seen::Gone) || (traffic && seen == Seen::Transferring);
    match (phase, waiting, seen.last()) {
        _ if !late => Verdict::Wait,
        (Phase::Heartbeat, ..) => Verdict::Discard,
        (Phase::Aborted, ..) => Verdict::Abort,
        (Phase::Handler, Waiting::Unknown, _) if confirms(seen, |seen| seen == Seen::Gone) => Verdict::Abort,
        (Phase::Handler, Waiting::No | Waiting::Unknown, _) | (.., Some(Seen::Working)) => Verdict::Wait,
        // The server would keep a committing session, and the next attempt would open another.
        (.., Some(Seen::Committing)) => Verdict::Unready,
        (Phase::Starting, ..) if answered => Verdict::Discard,
        (Phase::Starting | Phase::Library, ..) => Verdict::Abort,
        _ if confirms(seen, is_dead) => Verdict::Abort,
        _ if answered => Verdict::Wait,
        _ => Verdict::Unready,
    }
}

/// One heartbeat is not enough, because the answer may have been on its way just then.
fn confirms(seen: &[Seen], is_evidence: impl Fn(Seen) -> bool) -> bool {
    matches!(*seen, [.., earlier, last] if is_evidence(earlier) && is_evidence(last))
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
    is_overdue(unable.min(peers.joined_ago), deadline, holds) && !must_stay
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
        let table = serde_json::from_str(include_str!("../../../tests/watchdog.json")).unwrap();
        field(&table, list).unwrap()
    }

    fn field<T: DeserializeOwned>(case: &Value, name: &str) -> Option<T> {
        serde_json::from_value(case[name].clone()).unwrap()
    }

    #[test]
    fn every_wait_has_its_verdict() {
        // A shutdown aborts the tasks after `drain_limit`, without asking the judge.
        for case in cases("judge").into_iter().filter(|case| case["stopping"] != true) {
            let (late, seen): (_, Vec<_>) = (case["late"] == true, field(&case, "seen").unwrap());
            let waiting = field(&case, "waiting").unwrap_or(Waiting::Yes);
            for phase in field::<Vec<_>>(&case, "phases").unwrap() {
                let verdict =
                    judge(phase, late, &seen, waiting, case["traffic"] != false, case["answered"] == true);
                assert_eq!(Some(verdict), field(&case, "expect"), "{} ({phase:?})", case["name"]);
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
            };
            let resigns =
                must_resign(seconds("unable_s"), Duration::from_secs(35), case["holds"] == true, peers);
            assert_eq!(case["expect"], resigns, "{}", case["name"]);
        }
    }
}
