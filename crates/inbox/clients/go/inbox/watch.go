package inbox

import (
	"context"
	"io"
	"time"

	"github.com/jackc/pgx/v5"
)

// watch is what the supervisor knows about one transaction. It is also the context of that transaction.
type watch struct {
	*interruptible
	supervisor *supervisor

	isSweep        bool
	earlierAnswers int64
	proof          proof

	// The supervisor's mutex guards the other fields.
	phase      phase
	since      time.Duration // When the current wait began.
	connecting bool          // The library's pool is connecting, with a time limit for each host.
	session    session       // Nil until there is a connection.
	socket     io.Closer     // Nil if the driver does not reveal it.
	ticket     string        // Empty unless an acknowledgement can follow the commit.
	hasEnded   bool          // The server has said so.
	inTrouble  bool
	isAborted  bool
	isTimedOut bool          // Its handler has exceeded the time limit, and may still be using the session.
	cancelled  time.Duration // For how long it has outlasted its parent context.
}

type watchKey struct{}

func (t *watch) Value(key any) any {
	if key == (watchKey{}) {
		return t
	}
	return t.Context.Value(key)
}

// update changes the fields that the supervisor reads.
func (t *watch) update(change func()) {
	t.supervisor.mutex.Lock()
	defer t.supervisor.mutex.Unlock()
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
	t.since = t.supervisor.now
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
		if t.socket = nil; conn != nil {
			t.socket = socketOf(conn)
		}
	})
}

// runsIn reports whether the transaction's session has this identity.
func (t *watch) runsIn(identity any) (runs bool) {
	t.update(func() { runs = t.session != nil && t.session.identity() == identity })
	return runs
}

func (t *watch) hasTimedOut() (timedOut bool) {
	t.update(func() { timedOut = t.isTimedOut })
	return timedOut
}

func (t *watch) exec(text string, arguments ...any) error {
	t.begin(phaseLibrary)
	return t.afterStatement(t.session.exec(t, text, arguments...))
}

func (t *watch) fetch(around frame, query statement) (string, error) {
	t.begin(phaseLibrary)
	value, err := t.session.fetch(t, around, query)
	return value, t.afterStatement(err)
}

// fetchWithTicket runs the first query of a transaction whose commit has to be proven, which returns a value and a ticket.
// The library's own pool sees the server's answer to the commit, so it needs the ticket only if that answer is late.
func (t *watch) fetchWithTicket(around frame, query statement) (string, error) {
	answer, err := t.fetch(around, query)
	value := t.proof.takeTicket(answer)
	t.update(func() { t.ticket, t.hasEnded = t.proof.ticket, false })
	if t.supervisor.ownPool {
		t.proof.ticket = ""
	}
	return value, err
}

func (t *watch) finish(text string) error {
	t.begin(phaseCommit)
	return t.afterStatement(t.session.finish(t, text))
}

func (t *watch) afterStatement(err error) error {
	if err == nil {
		t.update(func() {
			s := t.supervisor
			s.answers, s.answeredAt = s.answers+1, s.now
			if t.restartWait(); t.phase == phaseStarting {
				t.phase = phaseLibrary
			}
		})
	}
	return err
}

// timeOut keeps the handler's work from being committed. The handler may be waiting on a dead connection.
func (t *watch) timeOut() {
	t.update(func() {
		t.isTimedOut = true
		t.disconnect()
		t.supervisor.startSweep()
	})
}

// disconnect gives up the transaction's connection. The caller holds the mutex.
func (t *watch) disconnect() {
	if t.socket != nil {
		_ = t.socket.Close()
	}
	t.interrupt(context.Canceled)
}

// abort ends the transaction's wait. The caller holds the mutex.
func (t *watch) abort() {
	t.isAborted = true
	t.restartWait()
	t.disconnect()
}
