package inbox

import (
	"context"
	"errors"
	"sync"
	"time"
)

const (
	patrolInterval = 250 * time.Millisecond
	// A transaction needs heartbeats from this age on.
	slowAfter = 750 * time.Millisecond
)

var errShared = errors.New("the Database function has passed one transaction to two calls at once: " +
	"it must begin a new transaction from a pool each time")

// watchdog ends the waits for a database that does not answer. One goroutine examines all open transactions, so a
// message needs no timer.
type watchdog struct {
	*calls
	problems *problems
	signals  signals

	mutex      sync.Mutex
	open       map[int64]*watched
	owners     map[any]*watched // Which transaction uses each session.
	count      uint32
	patrolling bool
	heartbeats heartbeats
	sweeping   chan struct{} // Closed at the end of the sweep, and nil if there is none.
	stuck      chan struct{} // Closed while a wait cannot be ended.
}

func newWatchdog(c *calls, p *problems) *watchdog {
	return &watchdog{calls: c, problems: p, open: map[int64]*watched{}, owners: map[any]*watched{}, stuck: make(chan struct{})}
}

// supervise runs work in a transaction whose waits have deadlines.
func supervise[T any](ctx context.Context, w *watchdog, database transactor[T], work func(T, *watched) error) error {
	t := w.add(ctx)
	defer w.remove(t)
	defer context.AfterFunc(ctx, func() { _ = t.Done() })()
	defer t.committing.Store(false)
	err := database.transact(t, func(argument T, s session) error {
		if !w.attach(t, s) {
			return errShared
		}
		defer w.detach(s)
		if supplied, isSQL := s.(*sqlSession); isSQL && supplied.inner == nil {
			w.fallbacks.warnOnce("a connection that dies during a handler's statement may go unnoticed: " +
				"the Database function should pass the library a *sql.Tx, or a struct that embeds one")
		}
		err := work(argument, t)
		t.enter(phaseLibrary) // The commit or the rollback follows.
		t.committing.Store(err == nil && t.Err() == nil)
		if isStandby(err) {
			t.cancel(err) // database/sql discards the connection of a cancelled transaction.
		}
		return err
	})
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if err != nil && t.cause != nil {
		return t.cause
	}
	return err
}

// probe marks the context of the watchdog's own transactions.
type probe struct {
	context.Context
	limit   time.Duration
	isSweep bool
}

func (w *watchdog) add(ctx context.Context) *watched {
	p, isProbe := ctx.(probe)
	t := &watched{parent: ctx, limit: w.deadline(), isProbe: isProbe}
	t.signal = w.signals.take(ctx)
	if isProbe {
		t.limit = p.limit
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if swept := w.sweeping; swept != nil && !p.isSweep {
		w.mutex.Unlock()
		select {
		case <-swept:
		case <-ctx.Done():
		}
		w.mutex.Lock()
	}
	w.count++
	t.key, t.started = int64(w.process)<<32|int64(w.count), time.Now()
	t.wait.since = t.started
	w.open[t.key] = t
	if !w.patrolling {
		w.patrolling = true
		go w.patrol()
	}
	return t
}

func (w *watchdog) remove(t *watched) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	delete(w.open, t.key)
	t.ended.Store(true)
	w.signals.giveBack(t.parent, t.signal)
}

// attach gives a transaction its session, unless another one is using that.
func (w *watchdog) attach(t *watched, s session) bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.owners[s.identity()] != nil {
		return false
	}
	w.owners[s.identity()], t.session = t, s
	return true
}

func (w *watchdog) detach(s session) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	delete(w.owners, s.identity())
}

// whenStuck returns a channel that is closed while a wait cannot be ended.
func (w *watchdog) whenStuck() <-chan struct{} {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.stuck
}

// patrol runs for as long as a transaction is open.
func (w *watchdog) patrol() {
	for more := true; more; more = w.examineAll(time.Now()) {
		time.Sleep(patrolInterval)
	}
}

func (w *watchdog) examineAll(now time.Time) (more bool) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	var slow, overdue, stuck bool
	failure := w.heartbeats.lastingFailure(now, w.deadline()+heartbeatInterval)
	for _, t := range w.open {
		if now.Sub(t.started) < slowAfter {
			continue
		}
		c := t.examine(now, w.heartbeats.failures >= 2)
		if p, _ := t.parent.(probe); c == conditionDead && !p.isSweep {
			w.startSweep()
		}
		if !t.isProbe {
			slow, overdue, stuck = true, overdue || c == conditionOverdue, stuck || c == conditionStuck
		}
	}
	w.scheduleHeartbeat(now, slow)
	switch {
	case slow && failure != nil:
		w.problems.set(w, ReasonDatabase, "heartbeats fail, so the database is unusable or its pool is too small: "+describe(failure))
	case stuck:
		w.problems.set(w, ReasonDatabase, errStuck.Error())
	case overdue:
		w.problems.set(w, ReasonDatabase, "the database has been running one statement for more than "+w.deadline().String())
	default:
		w.problems.clear(w)
	}
	if was := isClosed(w.stuck); stuck && !was {
		close(w.stuck)
	} else if was && !stuck {
		w.stuck = make(chan struct{})
	}
	w.patrolling = len(w.open) > 0
	return w.patrolling
}

// startSweep clears the application's pool of dead idle connections, each of which would otherwise cost a deadline.
// It starts one empty transaction after another, without waiting for them, until one of them ends. Other
// transactions wait for the sweep. The caller holds the mutex.
func (w *watchdog) startSweep() {
	if w.sweeping != nil || w.ownPool { // The library's pool drops its idle connections by itself.
		return
	}
	w.sweeping = make(chan struct{})
	go func() {
		const most = 32
		ended, end := context.WithCancel(context.Background())
		defer end()
		for i := 0; i < most && ended.Err() == nil; i++ {
			go func() {
				defer end()
				_ = w.transact(probe{untraced(context.Background()), 5 * time.Second, true}, func(*watched) error { return nil })
			}()
			sleep(ended, 100*time.Millisecond)
		}
		w.mutex.Lock()
		defer w.mutex.Unlock()
		close(w.sweeping)
		w.sweeping = nil
	}()
}
