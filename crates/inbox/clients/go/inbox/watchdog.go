package inbox

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"time"
)

const (
	// The time between two looks at the open transactions.
	tick = 250 * time.Millisecond
	// How long a driver may take to react to an abort, and a commit to end after a shutdown.
	grace = 5 * time.Second
	// How long the watchdog remembers a problem without a transaction. No pause in an outage is as long.
	idleLimit = 7 * time.Second
)

var (
	errShared = errors.New("the Database function has passed one transaction to two calls at once: " +
		"it must begin a new transaction from a pool each time")
	errNoAnswer = errors.New("the database has not answered in time, so its connection was given up")
	errCrowded  = errors.New("no connection is free")
	errResigned = errors.New("the queue is left to other consumers")
)

// watchdog watches every wait for the database. The rules are in judge.go, and this type collects what they need to
// know and carries them out. One goroutine examines all open transactions, so a message needs no timer.
type watchdog struct {
	*calls
	problems *problems

	mutex      sync.Mutex
	open       map[*watch]bool
	owners     map[any]*watch // Which transaction uses each session.
	patrolling bool
	heartbeats heartbeats
	sweeping   chan struct{} // Closed at the end of the sweep, and nil if there is none.
	stuck      chan struct{} // Closed while a shutdown should not wait for the transactions.

	now        time.Duration // The sum of the ticks, which does not advance while the process itself is stalled.
	idleFor    time.Duration
	answers    int64 // How often the database has answered the loop.
	answeredAt time.Duration
	reported   bool // The status shows a problem, since there were reportedAt answers.
	reportedAt int64
}

func newWatchdog(c *calls, p *problems) *watchdog {
	return &watchdog{calls: c, problems: p, open: map[*watch]bool{}, owners: map[any]*watch{}, stuck: make(chan struct{})}
}

// supervise runs work in a transaction whose waits have deadlines. It returns errCrowded or errNoAnswer in place of
// the errors that follow from those causes.
func supervise[T any](ctx context.Context, w *watchdog, database transactor[T], work func(T, *watch) error) error {
	t := w.add(ctx)
	err := database.transact(t, func(argument T, s session) error {
		if !w.attach(t, s) {
			return errShared
		}
		defer w.detach(s)
		if supplied, isSQL := s.(*sqlSession); isSQL && supplied.inner == nil {
			w.warnOnce("a connection that dies during a handler's statement may go unnoticed: " +
				"the Database function should pass the library a *sql.Tx, or a struct that embeds one")
		}
		err := work(argument, t)
		if err == nil {
			t.begin(phaseCommit)
		} else if t.begin(phaseLibrary); isStandby(err) {
			t.interrupt() // database/sql discards the connection of a cancelled transaction.
		}
		return err
	})
	return w.remove(t, err)
}

func (w *watchdog) add(ctx context.Context) *watch {
	t := &watch{interruptible: newInterruptible(ctx), watchdog: w, number: 1 + rand.Int32N(math.MaxInt32), phase: phaseStarting}
	t.probe, _ = ctx.(probe)
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if swept := w.sweeping; swept != nil && !t.probe.isSweep {
		w.mutex.Unlock()
		select {
		case <-swept:
		case <-ctx.Done():
		}
		w.mutex.Lock()
	}
	t.started, t.earlierAnswers = w.now, w.answers
	t.restartWait()
	w.open[t] = true
	if !w.patrolling {
		w.patrolling = true
		go w.patrol()
	}
	return t
}

// remove returns the error to report for the transaction.
func (w *watchdog) remove(t *watch, err error) error {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	t.release()
	delete(w.open, t)
	if !t.isProbe() {
		w.idleFor = 0
	}
	w.clearIfRecovered()
	switch {
	case err == nil || t.Context.Err() != nil:
		return err
	case t.isAborted && w.isCrowded(t):
		return errCrowded
	case t.isAborted:
		return errNoAnswer
	case mayLackRoom(err) && !errors.Is(err, errShared) && !errors.Is(err, errNoWork) && w.isCrowded(t):
		return fmt.Errorf("%w: %s", errCrowded, describe(err)) // The SQLSTATE says nothing about the message.
	}
	return err
}

// attach gives a transaction its session, unless another one is using that.
func (w *watchdog) attach(t *watch, s session) bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.owners[s.identity()] != nil {
		return false
	}
	w.owners[s.identity()], t.session = t, s
	t.phase = phaseStarting // A Database may repeat its transaction.
	t.restartWait()
	return true
}

func (w *watchdog) detach(s session) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	delete(w.owners, s.identity())
}

// whenStuck returns a channel that is closed while a transaction is overdue, or a commit is outlasting its context.
func (w *watchdog) whenStuck() <-chan struct{} {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.stuck
}

// isInTrouble reports whether a transaction is overdue, so that the loop must not subscribe.
func (w *watchdog) isInTrouble() bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.any(func(t *watch) bool { return t.inTrouble })
}

// close ends the heartbeats, which must not keep a connection open after the consumer has ended.
func (w *watchdog) close() {
	w.mutex.Lock()
	w.idleFor, w.heartbeats.abandoned = idleLimit, nil
	cancel, ended := w.heartbeats.cancel, w.heartbeats.ended
	w.mutex.Unlock()
	if cancel == nil {
		return
	}
	cancel()
	select {
	case <-ended:
	case <-time.After(heartbeatWait):
	}
}

// patrol runs for as long as there is something to watch.
func (w *watchdog) patrol() {
	for more := true; more; more = w.examineAll() {
		time.Sleep(tick)
	}
}

func (w *watchdog) examineAll() (more bool) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.now, w.idleFor = w.now+tick, w.idleFor+tick
	// The signs of life of each transaction count for the rulings on the others.
	looks := map[*watch]signs{}
	for t := range w.open {
		if w.now-t.started > tick {
			looks[t] = t.look()
		}
	}
	for t, s := range looks {
		w.examine(t, s)
	}
	w.clearIfRecovered()
	w.updateStuck()
	if len(w.open) == 0 && w.idleFor > idleLimit {
		w.reported, w.heartbeats.abandoned = false, nil
		w.problems.clear(w)
	}
	w.scheduleHeartbeat()
	w.patrolling = len(w.open) > 0 || w.reported || len(w.heartbeats.abandoned) > 0
	return w.patrolling
}

// The caller of the methods below holds the mutex.

func (w *watchdog) examine(t *watch, s signs) {
	e := evidence{
		phase: w.phaseOf(t), late: !t.connecting && w.now-t.wait.since > w.limitOf(t), seen: t.wait.seen,
		waiting: s.waiting, traffic: s.traffic, answered: w.isAnswered(t),
	}
	decision := judge(e)
	switch {
	case decision == rulingAbort && e.phase == phaseAborted:
		w.report(t, "the wait for the database cannot be ended: pass the context to each statement, and use a driver that obeys it")
	case decision == rulingUnready && e.lastSeen(seenCommitting):
		w.report(t, "a commit is waiting for a synchronous standby")
	case decision == rulingUnready:
		w.report(t, "the database has not answered in time")
	case decision == rulingAbort:
		w.report(t, errNoAnswer.Error())
	case e.phase != phaseAborted:
		t.inTrouble = t.inTrouble && t.isAborted && !e.answered
	}
	if decision == rulingWait || decision == rulingUnready || t.isAborted {
		return
	}
	if t.session != nil && !t.isProbe() {
		w.heartbeats.abandon(t.number)
	}
	if !w.isCrowded(t) && !t.probe.isSweep {
		w.startSweep()
	}
	t.abort()
}

func (w *watchdog) phaseOf(t *watch) phase {
	switch {
	case t.isProbe():
		return phaseHeartbeat
	case t.isAborted && t.phase != phaseStarting:
		return phaseAborted
	case t.phase == phaseLibrary && w.timeout() == 0:
		return phaseCommit // Without a statement timeout, a statement of the library can take any time too.
	}
	return t.phase
}

// limitOf returns for how long the connection may show no sign of life.
func (w *watchdog) limitOf(t *watch) time.Duration {
	switch {
	case t.isAborted:
		return grace
	case t.isProbe():
		return t.probe.limit
	}
	return w.deadline()
}

// isAnswered reports whether the loop is working although this transaction gets no answer.
func (w *watchdog) isAnswered(t *watch) bool {
	if t.isProbe() || w.answers == 0 || w.now-w.answeredAt > w.deadline()/2 {
		return false
	}
	return w.answers > t.earlierAnswers ||
		w.any(func(other *watch) bool { return other != t && other.isLive() && other.phase != phaseStarting })
}

// isCrowded reports whether the transaction lacks only a free connection.
func (w *watchdog) isCrowded(t *watch) bool {
	return t.phase == phaseStarting && w.isAnswered(t)
}

func (w *watchdog) any(matches func(*watch) bool) bool {
	for t := range w.open {
		if matches(t) {
			return true
		}
	}
	return false
}

func (w *watchdog) report(t *watch, problem string) {
	t.inTrouble, w.reported, w.reportedAt = true, true, w.answers
	w.problems.setLasting(w, ReasonDatabase, problem, w.deadline())
}

func (w *watchdog) clearIfRecovered() {
	if w.reported && w.answers > w.reportedAt && !w.any(func(t *watch) bool { return t.inTrouble }) {
		w.reported = false
		w.problems.clear(w)
	}
}

func (w *watchdog) updateStuck() {
	stuck := false
	for t := range w.open {
		if t.Context.Err() != nil {
			t.cancelled += tick
		}
		stuck = stuck || (t.cancelled > grace && !t.isProbe() && (t.inTrouble || t.isAborted || t.phase == phaseCommit))
	}
	if was := isClosed(w.stuck); stuck && !was {
		close(w.stuck)
	} else if was && !stuck {
		w.stuck = make(chan struct{})
	}
}
