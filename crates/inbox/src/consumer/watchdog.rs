//! The transactions whose waits are watched, and the rules and heartbeats that judge them.
//!
//! The watchdog has the same parts in every language, and `tests/watchdog.json` has their cases and statements:
//!
//! | Part | Responsibility |
//! | --- | --- |
//! | `watch` | Records a transaction's phase and its last sign of life. The transaction takes an advisory lock with a random number, which identifies its session even behind a pooler. |
//! | `heartbeats` | While a transaction is slow, one statement on another connection observes its session. A second statement shows that the process is alive, and terminates sessions. |
//! | `judge` | Turns the phase, the waiting time and the observations into `wait`, `unready`, `abort` or `discard`, and decides when a loop gives up its subscription. It performs no I/O. |
//! | `patrol` | Asks the judge at each tick. Time is the sum of the ticks, so a stalled process does not age its waits. Only closing a connection depends on the driver. |
//!
//! A commit that waits for a synchronous standby is never terminated or cancelled. It would become visible, and a
//! message would be acknowledged whose effect a failover can still lose. It is not abandoned either, because the server
//! would keep its session.
//!
//! Two results keep a local problem from counting as an outage. `crowded` means that no connection was free although
//! the database is answering. `contended` means that another transaction holds the message, which a trial claim tells
//! from a locked table.
//!
//! The workers outlast a subscription. When one ends, the scheduler keeps only the jobs that are running, have
//! something to record, or have met an outage. Each of them holds up its own redelivery, but not its aggregate, which
//! another process may have taken over. The `intake` subscribes again when a worker is free, no job is stuck on a
//! problem, and a trial claim succeeds.
//!
//! Whether a loop without its database gives up its subscription depends on whether another consumer could take over.
//! The file `handover` gives the judge the evidence: the number of the queue's other consumers, and when one last
//! joined or a message was last redelivered. It counts the consumers after a random pause, so that loops with the same
//! outage leave one after another.

pub(super) mod connections;
pub(super) mod heartbeats;
pub(super) mod judge;
pub(super) mod loan;
pub(super) mod patrol;
pub(super) mod transaction;
pub(super) mod watch;
