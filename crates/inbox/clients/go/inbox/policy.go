package inbox

import (
	"cmp"
	"sync/atomic"
	"time"
)

// policy decides what happens to a message after each result. It performs no I/O and reads no clock.
//
// The libraries of all languages are tested against the same cases, in crates/inbox/tests/decisions.json.
type policy interface {
	// next returns the step that follows the result of the last one, and updates the history.
	next(last step, h *history, r result, now time.Time) step
}

// step is what the runner does next with a message.
type step struct {
	action  action
	cause   result        // The result that has led to storing or parking.
	reason  string        // The reason that is stored or parked with the message.
	pause   time.Duration // The time before the action, without jitter.
	problem string        // Why the loop is not ready meanwhile.
	outcome string        // What the application is told now.
}

type action int

const (
	actionWait action = iota // It is followed by an attempt.
	actionStore
	actionPark
	actionAcknowledge
)

// history is what the policy remembers about a message. Failures are counted in the database instead.
type history struct {
	isRetry   bool  // The message comes from the deferred messages, and not from the broker.
	alone     bool  // No other handler may run beside it.
	lost      bool  // An attempt has lost its connection.
	lostAfter int64 // How many outages the loop had seen by then.
	// The attempts that have lost their connection. A retry starts with its own number, because the reasons of the
	// earlier failures are unknown.
	losses     int64
	conflicts  int
	holds      int
	outages    int
	earlySince time.Time
}

const (
	// After this many conflicts a message runs alone, so that it cannot keep losing to the other workers.
	conflictsBeforeAlone = 5
	// Further conflicts count as failures, so that a handler that always causes one is given up in the end.
	freeConflicts = 50
	// An outage excuses this many lost connections of a message. Beyond that, its handler may be the cause.
	freeLosses = 2
)

// anyMode has the rules that apply with and without RetryFor. It is safe for concurrent use.
type anyMode struct {
	outages atomic.Int64 // The results "outage" of all messages.
}

func (p *anyMode) next(last step, h *history, r result) step {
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
			return step{action: actionStore, cause: r, reason: "failed"}
		}
		h.conflicts++
		h.alone = h.alone || h.conflicts >= conflictsBeforeAlone
		return step{action: actionWait, pause: doubling(h.conflicts, 5*time.Second) / 10}
	case kindLost:
		outages := p.outages.Load()
		h.losses++
		if (h.lost && h.lostAfter == outages) || h.losses > freeLosses {
			return step{action: actionStore, cause: r, reason: "failed"}
		}
		// This is probably an outage. The handler is blamed if it recurs while the database works.
		h.lost, h.lostAfter = true, outages
		return step{action: actionWait, pause: 100 * time.Millisecond}
	case kindFailed, kindPoison:
		return step{action: actionStore, cause: r, reason: string(r.kind)}
	case kindLocked, kindCrowded:
		if last.problem == ReasonFull {
			return last.repeat(time.Second, ReasonFull)
		}
		return last.repeat(time.Second, "")
	case kindOutage:
		p.outages.Add(1)
		h.outages++
		return last.repeat(doubling(h.outages, 5*time.Second), ReasonDatabase)
	}
	panic("the policy has no rule for the result " + r.kind)
}

// parking is the policy without RetryFor. A message is retried in memory, and then moved to the parking queue.
type parking struct {
	anyMode
	attempts  int
	earlyWait time.Duration
}

func (p *parking) next(last step, h *history, r result, now time.Time) step {
	h.forgetOutages(r)
	switch r.kind {
	case kindCounted, kindHandled:
		cause := last.cause
		cause.attempts, cause.firstFailedAt = r.attempts, r.firstFailedAt
		switch {
		case last.reason == "poison":
			return step{action: actionPark, cause: cause, reason: "poison"}
		case r.kind == kindHandled:
			return step{action: actionAcknowledge, outcome: "duplicate"}
		case r.attempts >= p.attempts:
			return step{action: actionPark, cause: cause, reason: "exhausted"}
		}
		return step{action: actionWait, cause: cause, pause: doubling(r.attempts, 30*time.Second), outcome: "retry"}
	case kindEarly:
		h.earlySince = cmp.Or(h.earlySince, now)
		if now.Sub(h.earlySince) < p.earlyWait {
			return step{action: actionWait, pause: 100 * time.Millisecond}
		}
		r.firstFailedAt = h.earlySince
		return step{action: actionPark, cause: r, reason: "early"}
	case kindContended:
		return step{action: actionWait, pause: 5 * time.Second}
	case kindMismatch:
		return step{action: actionPark, cause: r, reason: "mismatch"}
	case kindInvalid:
		return step{action: actionPark, cause: r, reason: "poison"}
	case kindCrashed:
		return step{action: actionPark, cause: r, reason: "exhausted"}
	case kindUnparkable:
		h.outages++
		return last.repeat(doubling(h.outages, 5*time.Second), ReasonParking)
	case kindParked, kindRejected:
		return step{action: actionAcknowledge, cause: last.cause, outcome: last.reason}
	case kindOutage:
		if last.reason == "failed" && !h.mayCauseOutages(last) { // The outage may have caused the failure, so that is forgotten.
			last = step{action: actionWait}
		}
	}
	return p.anyMode.next(last, h, r)
}

// deferring is the policy with RetryFor. A message is stored, and inbox_deferred.sql decides when it is retried or stops.
type deferring struct{ anyMode }

func (p *deferring) next(last step, h *history, r result, _ time.Time) step {
	h.forgetOutages(r)
	switch r.kind {
	case kindBehind:
		return step{action: actionStore}
	case kindEarly, kindMismatch, kindCrashed:
		return step{action: actionStore, cause: r, reason: string(r.kind)}
	case kindContended: // Unlike "failed", this reason needs no lock that the other transaction may have.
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
	case kindOutage:
		if last.cause.kind == kindLost && !h.mayCauseOutages(last) { // The outage explains the failure, so that is forgotten.
			last = step{action: actionWait}
		}
	}
	return p.anyMode.next(last, h, r)
}

// forgetOutages lets the next outage start with a short pause, if the result shows that the database works.
func (h *history) forgetOutages(r result) {
	switch r.kind {
	case kindCounted, kindEarly, kindConflict, kindFull, kindHold:
		h.outages = 0
	}
}

// mayCauseOutages reports whether the step stores a lost connection that no outage excuses.
func (h *history) mayCauseOutages(last step) bool {
	return last.cause.kind == kindLost && h.losses > freeLosses
}

func (s step) repeat(pause time.Duration, problem string) step {
	return step{action: s.action, cause: s.cause, reason: s.reason, pause: pause, problem: problem}
}
