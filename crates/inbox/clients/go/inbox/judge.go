package inbox

import (
	"slices"
	"time"
)

// This file decides what the watchdog does about a wait for the database. It performs no I/O and reads no clock.
//
// The libraries of all languages are tested against the same cases, in crates/inbox/tests/watchdog.json.

// phase is what a transaction is waiting for.
type phase string

const (
	phaseStarting  phase = "starting"  // A connection, or the first answer on it.
	phaseLibrary   phase = "library"   // A later statement of the library, or a rollback.
	phaseCommit    phase = "commit"    // A commit, which may have been sent.
	phaseHandler   phase = "handler"   // A handler.
	phaseAborted   phase = "aborted"   // The driver, after the watchdog has closed the connection.
	phaseHeartbeat phase = "heartbeat" // Anything, in one of the watchdog's own transactions.
)

// seen is what a heartbeat has seen of a session.
type seen string

const (
	seenWorking      seen = "working"
	seenCommitting   seen = "committing" // It waits for a synchronous standby.
	seenIdle         seen = "idle"
	seenTransferring seen = "transferring"
	seenGone         seen = "gone"
	seenUnknown      seen = "unknown"
)

// waiting is whether a handler is waiting for the database.
type waiting string

const (
	waitingYes     waiting = "yes"
	waitingNo      waiting = "no"
	waitingUnknown waiting = "unknown"
)

type ruling string

const (
	rulingWait    ruling = "wait"
	rulingUnready ruling = "unready"
	rulingAbort   ruling = "abort"   // This also makes the loop unready.
	rulingDiscard ruling = "discard" // This only ends the wait.
)

// evidence is what is known about a transaction.
type evidence struct {
	phase    phase
	late     bool   // The connection has shown no sign of life for the whole deadline.
	seen     []seen // The observations since the last sign, oldest first.
	waiting  waiting
	traffic  bool // The driver would show bytes that move during a statement.
	answered bool // The database has recently answered other transactions of the loop.
}

// judge aborts a handler or a commit only if the server has shown that no answer will come.
func judge(e evidence) ruling {
	switch {
	case !e.late:
		return rulingWait
	case e.phase == phaseHeartbeat:
		return rulingDiscard
	case e.phase == phaseAborted:
		return rulingAbort
	case e.phase == phaseHandler && e.waiting == waitingUnknown && e.confirms(seenGone):
		return rulingAbort
	case e.phase == phaseHandler && e.waiting != waitingYes, e.lastSeen(seenWorking):
		return rulingWait
	case e.lastSeen(seenCommitting):
		return rulingUnready // The server would keep the session, and the next attempt would open another.
	case e.phase == phaseStarting && e.answered:
		return rulingDiscard
	case e.phase == phaseStarting, e.phase == phaseLibrary:
		return rulingAbort
	case e.confirms(seenIdle, seenGone), e.traffic && e.confirms(seenIdle, seenGone, seenTransferring):
		return rulingAbort
	case e.answered:
		return rulingWait
	}
	return rulingUnready
}

func (e evidence) lastSeen(state seen) bool {
	return len(e.seen) > 0 && e.seen[len(e.seen)-1] == state
}

// confirms needs two heartbeats, because the answer may have been on its way during one.
func (e evidence) confirms(states ...seen) bool {
	last := len(e.seen) - 1
	return last > 0 && slices.Contains(states, e.seen[last]) && slices.Contains(states, e.seen[last-1])
}

// The time by which a loop with messages stays longer than one without. It covers the time that an idle loop needs to
// notice an outage and to ask for the other consumers.
const headStart = 10 * time.Second

// peers is what a loop knows about the other consumers of its queue.
type peers struct {
	joinedAgo      time.Duration // The time since a consumer last subscribed, or since this loop last gave up its subscription.
	redeliveredAgo time.Duration // The time since the loop received a redelivered message.
	partitions     bool          // The queue has partitions, which have no delivery limit.
}

// isOverdue reports whether a loop has been unable to work for so long that it asks for its peers.
//
// If an outage affects all processes, those that hold no messages leave first. RabbitMQ would otherwise pass the
// messages on to them, which uses up a delivery.
func isOverdue(unable, deadline time.Duration, holds bool) bool {
	if holds {
		deadline += headStart
	}
	return unable >= deadline
}

// mustResign reports whether a loop that has been unable to work for so long gives up its subscription.
func mustResign(unable, deadline time.Duration, holds bool, p peers) bool {
	// A message that arrives this late was probably given up in the same outage, by this loop or another.
	// That does not apply to a standby that was about to leave.
	late := deadline + headStart/2
	wasPassedOn := unable-p.redeliveredAgo >= late && p.redeliveredAgo <= p.joinedAgo
	mustStay := wasPassedOn && !p.partitions
	if !holds {
		// An idle loop that has subscribed during the outage is there because nobody else was.
		mustStay = p.joinedAgo < unable
	}
	return isOverdue(min(unable, p.joinedAgo), deadline, holds) && !mustStay
}
