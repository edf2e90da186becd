package inbox

import (
	"sync/atomic"
	"time"
)

// policy decides what happens to a message after each result. It performs no I/O and reads no clock, and is safe
// for concurrent use. A message that fails is stored, and inbox_deferred.sql decides when it is retried or stops.
//
// The libraries of all languages are tested against the same cases, in crates/inbox/tests/decisions.json.
type policy struct {
	attempts int          // How often a message is tried in place.
	outages  atomic.Int64 // The results "outage" of all messages.
}

// step is what the runner does next with a message.
type step struct {
	action  action
	cause   result        // The result that has led to this step.
	reason  string        // The reason that is stored with the message.
	pause   time.Duration // The time before the action, without jitter.
	problem string        // Why the loop is not ready meanwhile.
	outcome string        // What the application is told now.
}

type action int

const (
	actionWait action = iota // It is followed by an attempt.
	actionStore
	actionAcknowledge
)

// history is what the policy remembers about a message.
type history struct {
	isRetry   bool  // The message comes from the deferred messages, and not from the broker.
	alone     bool  // No other handler may run beside it.
	lost      bool  // An attempt has lost its connection.
	lostAfter int64 // How many outages the loop had seen by then.
	// The attempts that have lost their connection. A retry starts with its own number, because the reasons of the
	// earlier failures are unknown.
	losses    int64
	conflicts int
	holds     int
	outages   int
	failures  int  // In this process. Those of a deferred message are counted in the database.
	inPlace   bool // It has no aggregate and there is one worker, so only keeping it stops others from overtaking it.
}

const (
	// After this many conflicts a message runs alone, so that it cannot keep losing to the other workers.
	conflictsBeforeAlone = 5
	// Further conflicts count as failures, so that a handler that always causes one is given up in the end.
	freeConflicts = 50
	// An outage excuses this many lost connections of a message. Beyond that, its handler may be the cause.
	freeLosses = 2
)

// next returns the step that follows the result of the last one, and updates the history.
func (p *policy) next(last step, h *history, r result) step {
	h.forgetOutages(r)
	switch r.kind {
	case kindProcess, kindDuplicate, kindStale:
		if h.isRetry { // The end of every retry is stored, because it would otherwise count as a crash.
			return step{action: actionStore, outcome: string(r.kind)}
		}
		return step{action: actionAcknowledge, outcome: string(r.kind)}
	case kindSuspect:
		h.alone = true
		return step{action: actionWait}
	case kindConflict:
		if h.conflicts >= freeConflicts {
			return p.afterFailure(h, r)
		}
		h.conflicts++
		h.alone = h.alone || h.conflicts >= conflictsBeforeAlone
		return step{action: actionWait, pause: doubling(h.conflicts, 5*time.Second) / 10}
	case kindLost:
		outages := p.outages.Load()
		h.losses++
		if (h.lost && h.lostAfter == outages) || h.losses > freeLosses {
			return p.afterFailure(h, r)
		}
		// This is probably an outage. The handler is blamed if it recurs while the database works.
		h.lost, h.lostAfter = true, outages
		return step{action: actionWait, pause: 100 * time.Millisecond}
	case kindFailed, kindTimeout:
		return p.afterFailure(h, r)
	case kindPoison:
		h.failures++
		return step{action: actionStore, cause: r, reason: "poison"}
	case kindLocked, kindCrowded:
		if last.problem == ReasonFull {
			return last.repeat(time.Second, ReasonFull)
		}
		return last.repeat(time.Second, "")
	case kindOutage:
		// The outage may explain the failure, so that is forgotten.
		if (last.cause.kind == kindLost || last.cause.kind == kindTimeout) && h.losses <= freeLosses {
			last = step{action: actionWait}
		}
		p.outages.Add(1)
		h.outages++
		return last.repeat(doubling(h.outages, 5*time.Second), ReasonDatabase)
	}
	return p.setAside(last, h, r)
}

func (p *policy) afterFailure(h *history, r result) step {
	if h.failures++; h.inPlace && h.failures < p.attempts {
		return step{action: actionWait, cause: r, pause: doubling(h.failures, 30*time.Second), outcome: "retry"}
	}
	return step{action: actionStore, cause: r, reason: "failed"}
}

// setAside decides about a message that cannot be handled now.
func (p *policy) setAside(last step, h *history, r result) step {
	switch r.kind {
	case kindBehind:
		return step{action: actionStore}
	case kindWorn:
		return step{action: actionStore, reason: "redelivered"}
	case kindEarly, kindMismatch, kindCrashed:
		return step{action: actionStore, cause: r, reason: string(r.kind)}
	case kindContended:
		// It may be waiting for a slow retry of another message, and nothing would wait behind it once it is stored.
		if h.inPlace {
			if h.holds++; h.holds < p.attempts {
				return step{action: actionWait}
			}
		}
		// Unlike "failed", this reason needs no lock that the other transaction may have.
		return step{action: actionStore, cause: r, reason: "early"}
	case kindInvalid:
		return step{action: actionStore, cause: r, reason: "poison"}
	case kindInterrupted:
		return step{action: actionStore, cause: last.cause, reason: last.reason}
	case kindHold:
		h.holds++
		return step{action: actionWait, pause: doubling(h.holds, time.Second)}
	case kindFull:
		return last.repeat(time.Second, ReasonFull)
	case kindHandled, kindRetrying, kindBlocked:
		switch {
		case h.isRetry && last.reason == "": // The retry has had its outcome, or was interrupted.
			return step{action: actionAcknowledge}
		case r.kind == kindHandled:
			return step{action: actionAcknowledge, outcome: "duplicate"}
		case r.kind == kindRetrying && (last.reason == "failed" || last.reason == "early"):
			return step{action: actionAcknowledge, cause: last.cause, outcome: "retry"}
		}
		return step{action: actionAcknowledge, cause: last.cause, outcome: "deferred"}
	case kindStopped:
		return step{action: actionAcknowledge, cause: last.cause, outcome: "stopped"}
	}
	panic("the policy has no rule for the result " + r.kind)
}

// forgetOutages lets the next outage start with a short pause, if the result shows that the database works.
func (h *history) forgetOutages(r result) {
	switch r.kind {
	case kindEarly, kindConflict, kindFull, kindHold:
		h.outages = 0
	}
}

func (s step) repeat(pause time.Duration, problem string) step {
	return step{action: s.action, cause: s.cause, reason: s.reason, pause: pause, problem: problem}
}
