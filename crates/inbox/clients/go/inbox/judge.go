package inbox

// This file decides what happens to a wait for the database. It performs no I/O and reads no clock.
//
// The libraries of all languages are tested against the same cases, in crates/inbox/tests/deadlines.json.

// phase is what a transaction is waiting for.
type phase string

const (
	phaseStarting phase = "starting" // A connection, or the first answer on it.
	phaseLibrary  phase = "library"  // A later statement of the library, a rollback, or a commit without a ticket.
	phaseCommit   phase = "commit"   // A commit with a ticket, which may have been sent.
	phaseHandler  phase = "handler"  // A handler, which has a time limit instead of a deadline.
	phaseAborted  phase = "aborted"  // The driver, after the connection was given up.
)

type ruling string

const (
	rulingWait    ruling = "wait"
	rulingUnready ruling = "unready"
	rulingAbort   ruling = "abort"   // This also makes the loop unready.
	rulingDiscard ruling = "discard" // This only ends the wait.

	rulingDisconnect ruling = "disconnect" // This only closes the socket, so the handler's time limit still applies.
)

// evidence is what is known about a transaction.
type evidence struct {
	phase    phase
	late     bool // The wait has lasted for the whole deadline.
	answered bool // The database has recently answered other transactions of the loop.
	ended    bool // The server has said that the transaction is over. For a handler, only a restart or a failover counts.
}

// judge aborts a commit only if no answer will come. One that waits for a synchronous standby would keep its session,
// and each further attempt would open another.
func judge(e evidence) ruling {
	switch {
	case e.phase == phaseHandler && e.ended:
		return rulingDisconnect
	case !e.late, e.phase == phaseHandler:
		return rulingWait
	case e.phase == phaseStarting && e.answered:
		return rulingDiscard
	case e.phase == phaseCommit && !e.ended:
		return rulingUnready
	}
	return rulingAbort
}
