package inbox

import (
	"context"
	"io"
	"time"

	"github.com/jackc/pgx/v5"
)

// watch is what the watchdog knows about one transaction. It is also the context of that transaction.
type watch struct {
	*interruptible
	watchdog *watchdog

	number         int32 // Marks the session with an advisory lock. The SQL functions call this the process.
	probe          probe // Zero unless the transaction is the watchdog's own.
	started        time.Duration
	earlierAnswers int64
	proof          proof

	// The watchdog's mutex guards the other fields.
	phase      phase
	wait       *wait
	connecting bool      // The library's pool is connecting, with a time limit for each host.
	session    session   // Nil until there is a connection.
	socket     io.Closer // Nil if the driver does not reveal it.
	backend    *int32    // The same applies to the session's process id.
	handler    *interruptible
	inTrouble  bool
	isAborted  bool
	cancelled  time.Duration // For how long it has outlasted its parent context.
}

// wait is a period without a sign of life. Each sign starts a new one, which makes late observations void.
type wait struct {
	since time.Duration
	seen  []seen // The last two observations.
}

// probe is the context of one of the watchdog's own transactions.
type probe struct {
	context.Context
	limit   time.Duration
	isSweep bool
}

func (t *watch) isProbe() bool { return t.probe.Context != nil }

// isLive reports whether the process still stands behind the transaction.
func (t *watch) isLive() bool { return !t.isProbe() && !t.isAborted }

type watchKey struct{}

func (t *watch) Value(key any) any {
	if key == (watchKey{}) {
		return t
	}
	return t.Context.Value(key)
}

// update changes the fields that the watchdog reads.
func (t *watch) update(change func()) {
	t.watchdog.mutex.Lock()
	defer t.watchdog.mutex.Unlock()
	change()
}

// begin starts a wait in another phase. Only an answer ends the phase "starting".
//
// A shutdown does not cancel a commit. pgx would send a cancel request, which makes a commit that waits for a
// synchronous standby visible. Its message could then be acknowledged, and be lost in a failover.
func (t *watch) begin(p phase) {
	t.shield(p == phaseCommit)
	t.update(func() {
		t.restartWait()
		if t.phase != phaseStarting {
			t.phase = p
		}
	})
}

func (t *watch) restartWait() {
	t.wait = &wait{since: t.watchdog.now}
}

func (t *watch) noteAnswer() {
	t.restartWait()
	if w := t.watchdog; !t.isProbe() {
		w.answers, w.answeredAt = w.answers+1, w.now
	}
}

func (t *watch) setConnecting(connecting bool) {
	t.update(func() {
		t.connecting = connecting
		t.restartWait()
	})
}

// setConnection names the connection whose socket an abort closes, which also ends a statement that has another
// context. Pass nil before the connection returns to its pool.
func (t *watch) setConnection(conn *pgx.Conn) {
	t.update(func() {
		if t.socket, t.backend = nil, nil; conn != nil {
			pid := int32(conn.PgConn().PID()) // PgBouncer invents one from 32 random bits.
			t.socket, t.backend = socketOf(conn), &pid
		}
	})
}

// runsIn reports whether the transaction's session has this identity.
func (t *watch) runsIn(identity any) bool {
	t.watchdog.mutex.Lock()
	defer t.watchdog.mutex.Unlock()
	return t.session != nil && t.session.identity() == identity
}

func (t *watch) wasAborted() bool {
	t.watchdog.mutex.Lock()
	defer t.watchdog.mutex.Unlock()
	return t.isAborted
}

// runHandler calls a handler with a context of its own, which an abort ends only until the handler returns.
func (t *watch) runHandler(call func(context.Context) error) error {
	ctx := newInterruptible(t.Context)
	defer ctx.release()
	t.update(func() {
		if t.handler = ctx; t.isAborted {
			ctx.interrupt()
		}
	})
	t.begin(phaseHandler)
	return call(ctx)
}

func (t *watch) exec(text string, arguments ...any) error {
	t.begin(phaseLibrary)
	return t.afterStatement(t.session.exec(t, text, arguments...))
}

func (t *watch) fetch(setup []statement, query statement) (string, error) {
	t.begin(phaseLibrary)
	value, err := t.session.fetch(t, setup, query)
	return value, t.afterStatement(err)
}

// fetchWithTicket runs the first query of a transaction whose commit has to be proven. The library's own pool needs no
// ticket, because it sees the server's answer to the commit.
func (t *watch) fetchWithTicket(setup []statement, query statement) (string, error) {
	if t.watchdog.ownPool {
		return t.fetch(setup, query)
	}
	answer, err := t.fetch(setup, withTicket(query))
	return t.proof.takeTicket(answer), err
}

func (t *watch) finish(text string) error {
	t.begin(phaseCommit)
	return t.afterStatement(t.session.finish(t, text))
}

func (t *watch) afterStatement(err error) error {
	if err == nil {
		t.update(func() {
			if t.noteAnswer(); t.phase == phaseStarting {
				t.phase = phaseLibrary
			}
		})
	}
	return err
}

// look notes the signs of life that the driver shows. The caller holds the mutex.
func (t *watch) look() signs {
	if t.isAborted || t.phase == phaseStarting {
		return signs{waiting: waitingYes}
	}
	var inHandler *int64
	if t.phase == phaseHandler {
		uses := t.uses.Load() + t.handler.uses.Load()
		inHandler = &uses
	}
	s := t.session.look(inHandler)
	if s.answered {
		t.noteAnswer()
	} else if s.sent || (t.phase == phaseHandler && s.waiting == waitingNo) {
		t.restartWait()
	}
	return s
}

// disconnect gives up the transaction's connection. The caller holds the mutex.
func (t *watch) disconnect() {
	if t.socket != nil {
		_ = t.socket.Close()
	}
	t.interrupt()
}

// abort ends the transaction's wait. The caller holds the mutex.
func (t *watch) abort() {
	t.isAborted = true
	t.restartWait()
	if t.disconnect(); t.handler != nil {
		t.handler.interrupt()
	}
}
