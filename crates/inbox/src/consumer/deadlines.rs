//! The consumer's connections and transactions, in which every wait for the database has a deadline.
//!
//! The libraries of all languages follow the same rules, and `tests/deadlines.json` has their cases:
//!
//! | Part | Responsibility |
//! | --- | --- |
//! | `judge` | Decides what happens to a wait that has reached the deadline, and when a loop gives up its subscription. It performs no I/O. |
//! | `watch` | Measures each wait, and carries out the verdict. |
//! | `loan` | Begins each transaction with local timeouts, so that the server releases the locks of a frozen process or a lost host. |
//! | `ticket` | Asks the server whether a transaction is still in progress, and whether the server has restarted. |
//!
//! A handler is ended only by `handle_limit`, or by a restart or a failover of the server.
//! A commit that waits for a synchronous standby is never cancelled. It
//! would become visible, and a message would be acknowledged whose effect a failover can still lose. It is not abandoned
//! either, because the server would keep its session.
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
pub(super) mod judge;
pub(super) mod loan;
pub(super) mod ticket;
pub(super) mod transaction;
pub(super) mod watch;
