package inbox

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The time between two looks at the open transactions.
	tick = 250 * time.Millisecond
	// How long a driver may take to react to an abort, and a commit to end after a shutdown.
	grace = 5 * time.Second
	// How long the supervisor remembers a problem without a transaction. No pause in an outage is as long.
	idleLimit = 7 * time.Second
	// The pause between two questions about a late commit or a slow handler.
	questionPause = 2 * time.Second
)

var (
	errShared = errors.New("the Database function has passed one transaction to two calls at once: " +
		"it must begin a new transaction from a pool each time")
	errNoAnswer = errors.New("the database has not answered in time, so its connection was given up")
	errCrowded  = errors.New("no connection is free")
	errResigned = errors.New("the queue is left to other consumers")
)

// supervisor applies the deadline to the library's waits for the database. The rules are in judge.go, and this type
// collects what they need to know and carries them out. One goroutine examines all open transactions.
type supervisor struct {
	*calls
	problems   *problems
	stuckCalls stuckCalls
	// This is false for a single attempt, which may be running on the only connection of a test.
	asksAboutHandlers atomic.Bool

	mutex      sync.Mutex
	open       map[*watch]bool
	owners     map[any]*watch // Which transaction uses each session.
	patrolling bool
	asking     bool          // The server is being asked about late commits and slow handlers.
	sweeping   chan struct{} // Closed at the end of the sweep, and nil if there is none.
	overdue    chan struct{} // Closed while a shutdown should not wait for the transactions.

	now        time.Duration // The sum of the ticks, which does not advance while the process itself is stalled.
	idleFor    time.Duration
	answers    int64 // How often the database has answered the library.
	answeredAt time.Duration
	reported   bool // The status shows a problem, since there were reportedAt answers.
	reportedAt int64
}

func newSupervisor(c *calls, p *problems) *supervisor {
	return &supervisor{
		calls: c, problems: p, stuckCalls: stuckCalls{problems: p, most: c.config.Workers + spareCalls},
		open: map[*watch]bool{}, owners: map[any]*watch{}, overdue: make(chan struct{}),
	}
}

// supervise runs work in a transaction whose waits have deadlines. It returns errCrowded or errNoAnswer in place of
// the errors that follow from those causes.
func supervise[T any](ctx context.Context, s *supervisor, database transactor[T], work func(T, *watch) error) error {
	t := s.add(ctx)
	err := database.transact(t, func(argument T, opened session) error {
		if !s.attach(t, opened) {
			return errShared
		}
		defer s.detach(opened)
		err := work(argument, t)
		if err == nil {
			t.begin(phaseCommit)
		} else if t.begin(phaseLibrary); isStandby(err) {
			t.interrupt(context.Canceled) // database/sql discards the connection of a cancelled transaction.
		}
		return err
	})
	return s.remove(t, err)
}

func (s *supervisor) add(ctx context.Context) *watch {
	t := &watch{interruptible: newInterruptible(ctx), supervisor: s, phase: phaseStarting}
	_, t.isSweep = ctx.(sweepContext)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if swept := s.sweeping; swept != nil && !t.isSweep {
		s.mutex.Unlock()
		select {
		case <-swept:
		case <-ctx.Done():
		}
		s.mutex.Lock()
	}
	t.earlierAnswers = s.answers
	t.restartWait()
	s.open[t] = true
	if !s.patrolling {
		s.patrolling = true
		go s.patrol()
	}
	return t
}

// remove returns the error to report for the transaction.
func (s *supervisor) remove(t *watch, err error) error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	t.release()
	delete(s.open, t)
	s.idleFor = 0
	s.clearIfRecovered()
	switch {
	case err == nil || t.Context.Err() != nil:
		return err
	case t.isAborted && s.isCrowded(t):
		return errCrowded
	case t.isAborted:
		return errNoAnswer
	case mayLackRoom(err) && !errors.Is(err, errShared) && !errors.Is(err, errNoWork) && s.isCrowded(t):
		return fmt.Errorf("%w: %s", errCrowded, describe(err)) // The SQLSTATE says nothing about the message.
	}
	return err
}

// attach gives a transaction its session, unless another one is using that.
func (s *supervisor) attach(t *watch, opened session) bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.owners[opened.identity()] != nil {
		return false
	}
	s.owners[opened.identity()], t.session = t, opened
	t.phase = phaseStarting // A Database may repeat its transaction.
	t.restartWait()
	return true
}

func (s *supervisor) detach(opened session) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	delete(s.owners, opened.identity())
}

// whenOverdue returns a channel that is closed while a transaction that cannot be ended is outlasting its context.
func (s *supervisor) whenOverdue() <-chan struct{} {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.overdue
}

// isInTrouble reports whether a transaction is late, so that the loop must not subscribe.
func (s *supervisor) isInTrouble() bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.any(func(t *watch) bool { return t.inTrouble })
}

// patrol runs for as long as there is something to watch.
func (s *supervisor) patrol() {
	for more := true; more; more = s.examineAll() {
		time.Sleep(tick)
	}
}

func (s *supervisor) examineAll() (more bool) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.now, s.idleFor = s.now+tick, s.idleFor+tick
	var doubtful []*watch
	for t := range s.open {
		if (s.examine(t) == rulingUnready || s.isSlowHandler(t)) && t.Context.Err() == nil {
			doubtful = append(doubtful, t)
		}
	}
	if len(doubtful) > 0 && !s.asking {
		s.asking = true
		go s.askAbout(doubtful)
	}
	s.clearIfRecovered()
	s.updateOverdue()
	if len(s.open) == 0 && s.idleFor > idleLimit {
		s.reported = false
		s.problems.clear(s)
	}
	s.patrolling = len(s.open) > 0 || s.reported
	return s.patrolling
}

// askAbout tells a wait for a standby or a slow handler from a connection or a server that has gone silent.
func (s *supervisor) askAbout(doubtful []*watch) {
	for _, t := range doubtful {
		var ticket string
		var isCommit, isHandler bool
		t.update(func() {
			ticket, isCommit, isHandler = t.ticket, t.phase == phaseCommit && t.inTrouble, s.isSlowHandler(t)
		})
		if !isCommit && !isHandler {
			continue
		}
		answer, err := s.fetch(untraced(t.Context), questionSQL, ticket)
		t.update(func() {
			t.hasEnded = err == nil && t.ticket == ticket && (answer == "unknown" || (isCommit && answer != "in progress"))
			if isHandler && err != nil && s.now-s.answeredAt > s.deadline() { // Connecting has a time limit of its own.
				s.report(t, errNoAnswer.Error())
			}
		})
	}
	time.Sleep(questionPause)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.asking = false
}

// The caller of the methods below holds the mutex.

// isSlowHandler reports whether to ask the server about a handler. That is no reason to wait for a pool.
func (s *supervisor) isSlowHandler(t *watch) bool {
	return t.phase == phaseHandler && s.now-t.since > questionPause && s.asksAboutHandlers.Load() &&
		s.open[t] && len(s.open) < 2*s.config.Workers
}

func (s *supervisor) examine(t *watch) ruling {
	limit := s.deadline()
	if t.isAborted || t.isSweep {
		limit = grace
	}
	e := evidence{phase: t.phase, late: !t.connecting && s.now-t.since > limit, answered: s.isAnswered(t), ended: t.hasEnded}
	if t.isAborted && t.phase != phaseStarting {
		e.phase = phaseAborted
	} else if t.phase == phaseCommit && t.ticket == "" {
		e.phase = phaseLibrary
	}
	decision := judge(e)
	switch {
	case t.isSweep:
	case decision == rulingDisconnect && t.socket != nil:
		t.inTrouble = false
		_ = t.socket.Close()
	case decision == rulingAbort && e.phase == phaseAborted:
		s.report(t, "the wait for the database cannot be ended: pass the context to each statement, and use a driver that obeys it")
	case decision == rulingUnready:
		s.report(t, "a commit has not been answered in time, and may be waiting for a synchronous standby")
	case decision == rulingAbort:
		s.report(t, errNoAnswer.Error())
	case e.phase != phaseAborted:
		t.inTrouble = t.inTrouble && t.isAborted && !e.answered
	}
	if (decision == rulingAbort || decision == rulingDiscard) && !t.isAborted {
		if decision == rulingAbort && !t.isSweep {
			s.startSweep()
		}
		t.abort()
	}
	return decision
}

// isAnswered reports whether the loop is working although this transaction gets no answer.
func (s *supervisor) isAnswered(t *watch) bool {
	if s.answers == 0 || s.now-s.answeredAt > s.deadline()/2 {
		return false
	}
	return s.answers > t.earlierAnswers ||
		s.any(func(other *watch) bool { return other != t && !other.isAborted && other.phase != phaseStarting })
}

// isCrowded reports whether the transaction lacks only a free connection.
func (s *supervisor) isCrowded(t *watch) bool {
	return t.phase == phaseStarting && s.isAnswered(t)
}

func (s *supervisor) any(matches func(*watch) bool) bool {
	for t := range s.open {
		if matches(t) {
			return true
		}
	}
	return false
}

func (s *supervisor) report(t *watch, problem string) {
	t.inTrouble, s.reported, s.reportedAt = true, true, s.answers
	s.problems.setLasting(s, ReasonDatabase, problem, s.deadline())
}

func (s *supervisor) clearIfRecovered() {
	if s.reported && s.answers > s.reportedAt && !s.any(func(t *watch) bool { return t.inTrouble }) {
		s.reported = false
		s.problems.clear(s)
	}
}

func (s *supervisor) updateOverdue() {
	overdue := false
	for t := range s.open {
		if t.Context.Err() != nil {
			t.cancelled += tick
		}
		overdue = overdue || (t.cancelled > grace && (t.inTrouble || t.isAborted || t.phase == phaseCommit))
	}
	if was := isClosed(s.overdue); overdue && !was {
		close(s.overdue)
	} else if was && !overdue {
		s.overdue = make(chan struct{})
	}
}
