package inbox

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// watched is a transaction that the watchdog can interrupt. It is also the context of that transaction and of its
// handlers. The context ends with its parent or at an interruption, but not at the commit, because a handler may
// have passed it to a task that is still running then.
type watched struct {
	signal
	parent context.Context
	ended  atomic.Bool // The signal may now belong to another transaction.

	key     int64 // Of an advisory lock, by which a heartbeat finds the session.
	started time.Time
	limit   time.Duration
	isProbe bool // It belongs to the watchdog, so no message waits for it.

	// While this is set, the parent's end is not passed on. pgx would send a cancel request, which makes a commit that
	// waits for a synchronous standby visible. Its message could then be acknowledged, and be lost in a failover.
	committing atomic.Bool

	mutex   sync.Mutex
	socket  io.Closer // Nil if the driver does not reveal it.
	session session
	phase   phase
	wait    wait
	cause   *unansweredError // Set by an interruption.
}

type phase int

const (
	phaseLibrary    phase = iota // The library waits for a connection or for one of its statements.
	phaseCommit                  // The library waits for a commit.
	phaseHandler                 // A handler runs, which has no time limit.
	phaseConnecting              // The library's pool connects, with a time limit for each host.
)

// wait is what is known about the current wait for the server.
type wait struct {
	since   time.Time
	blocked bool      // The handler is known to be waiting for an answer.
	working time.Time // When a heartbeat last saw the session run a statement.
	idle    int       // How many heartbeats in a row have seen it run none.
	missing int       // How many heartbeats in a row have not found it.
}

// unansweredError is the error of a transaction that the watchdog has interrupted.
type unansweredError struct {
	at        time.Time
	waited    time.Duration
	inHandler bool
}

func (e *unansweredError) Error() string {
	return "gave up after waiting " + e.waited.Round(time.Second).String() + " for a database connection or its answer"
}

type watchedKey struct{}

func (t *watched) Value(key any) any {
	if key == (watchedKey{}) {
		return t
	}
	if value := t.Context.Value(key); value != nil {
		return value
	}
	return t.parent.Value(key)
}

func (t *watched) Deadline() (time.Time, bool) { return t.parent.Deadline() }

func (t *watched) Done() <-chan struct{} {
	_ = t.Err() // This closes the channel if the parent has ended.
	return t.Context.Done()
}

func (t *watched) Err() error {
	if err := t.parent.Err(); err != nil && !t.committing.Load() {
		if !t.ended.Load() {
			t.cancel(context.Cause(t.parent))
		}
		return err
	}
	return t.Context.Err()
}

// enter starts a new wait.
func (t *watched) enter(p phase) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.phase, t.wait = p, wait{since: time.Now()}
}

// setSocket names the socket that an interruption closes, which also ends a statement that has another context.
// Pass nil before the connection returns to its pool.
func (t *watched) setSocket(socket io.Closer) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.socket = socket
}

func (t *watched) exec(text string, arguments ...any) error {
	t.enter(phaseLibrary)
	return t.session.exec(t, text, arguments...)
}

func (t *watched) fetch(setup []statement, query statement) (string, error) {
	t.enter(phaseLibrary)
	return t.session.fetch(t, setup, query)
}

func (t *watched) finish(text string) error {
	t.enter(phaseLibrary)
	t.committing.Store(t.Err() == nil)
	return t.session.finish(t, text)
}

// observe records what a heartbeat that began at the given time has seen of the session.
func (t *watched) observe(began time.Time, found, working bool) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	switch w := &t.wait; {
	case began.Before(w.since):
	case working:
		w.working, w.idle, w.missing = time.Now(), 0, 0
	case found:
		w.idle, w.missing = w.idle+1, 0
	default:
		w.idle, w.missing = w.idle+1, w.missing+1
	}
}

// condition is the watchdog's judgement of a transaction.
type condition int

const (
	conditionFine    condition = iota
	conditionOverdue           // The server is still working on a statement of the library after the deadline.
	conditionDead              // The connection will not answer.
	conditionStuck             // The wait cannot be ended.
)

// How long a driver may take to react to an interruption.
const interruptionGrace = 5 * time.Second

// examine judges the transaction, and interrupts it if its connection is dead.
func (t *watched) examine(now time.Time, heartbeatsFail bool) condition {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if t.cause != nil {
		if now.Sub(t.cause.at) > interruptionGrace {
			return conditionStuck
		}
		return conditionFine
	}
	if t.phase == phaseHandler {
		blocked, known := t.session.blocked()
		if known && !blocked {
			t.wait = wait{since: now}
		}
		t.wait.blocked = blocked
	}
	p := t.phase
	if t.committing.Load() && !t.isProbe {
		p = phaseCommit
	}
	c := t.wait.judge(p, now, t.limit, heartbeatsFail)
	if c != conditionDead && t.committing.Load() && t.parent.Err() != nil && now.Sub(t.wait.since) > interruptionGrace {
		return conditionStuck // A shutdown leaves the commit behind.
	}
	if c == conditionDead {
		t.cause = &unansweredError{now, now.Sub(t.wait.since), t.phase == phaseHandler}
		t.cancel(t.cause)
		if t.socket != nil {
			_ = t.socket.Close()
		}
	}
	return c
}

// judge does not trust a single heartbeat, because the answer may have been on its way just then.
func (w wait) judge(p phase, now time.Time, limit time.Duration, heartbeatsFail bool) condition {
	late := now.Sub(w.since) > limit
	switch p {
	case phaseCommit:
		// It may be waiting for a synchronous standby, so it is interrupted only if heartbeats show that it is not.
		switch {
		case late && w.idle >= 2:
			return conditionDead
		case late && heartbeatsFail:
			return conditionStuck
		case late:
			return conditionOverdue
		}
	case phaseLibrary:
		if late && w.idle < 2 && now.Sub(w.working) < 3*heartbeatInterval {
			return conditionOverdue
		} else if late {
			return conditionDead
		}
	case phaseHandler:
		if w.missing >= 2 || (w.blocked && late && w.idle >= 2) {
			return conditionDead
		} else if w.blocked && late && heartbeatsFail {
			return conditionStuck // The handler may have raised its statement timeout, so it is left running.
		}
	}
	return conditionFine
}
