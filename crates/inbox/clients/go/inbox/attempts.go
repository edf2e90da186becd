package inbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"math"
	mathrand "math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// postrider.inbox_heartbeat allows 20 seconds.
	heartbeatInterval = 3 * time.Second

	// After this many conflicts a message runs alone, so that it cannot keep losing to the other workers.
	conflictsBeforeAlone = 5
	// Further conflicts count as failures, so that a handler that always causes one is parked in the end.
	freeConflicts = 50
	// For how long batches take turns after one of them had a conflict.
	turns = 30 * time.Second
)

// The SQLSTATEs that earlier handlers of a batch can cause: two timeouts, and an existing temporary table.
var interference = []string{"55P03", "57014", "42P07"}

// attempts runs handlers in inbox transactions, and decides what becomes of each message. It is safe for
// concurrent use, as long as each job has one caller at a time.
type attempts[T any] struct {
	inbox    Inbox
	config   Options
	transact transactor[T]
	process  int32
	metrics  *metrics
	problems problems
	gate     gate // Used only with RetryFor. Otherwise the scheduler knows every handler that runs.

	avoidOneCall  atomic.Bool // postrider.inbox_guard is missing or cannot be used.
	readCommitted atomic.Bool // The inbox is too old for other isolation levels.
	turnsUntil    atomic.Pointer[time.Time]

	heartbeat sync.Mutex
	warned    sync.Map
}

func newAttempts[T any](inbox Inbox, transact transactor[T], config Options) (*attempts[T], error) {
	// The database would raise the same error as for a bad message id, and every message would be parked.
	if inbox.Consumer == "" || max(len(inbox.Consumer), len(inbox.Source)) > 255 {
		return nil, errors.New("the consumer name must have 1 to 255 bytes, and the source at most 255")
	}
	if min(config.Attempts, config.Workers, config.BatchSize) < 0 {
		return nil, errors.New("the settings Attempts, Workers and BatchSize must not be negative")
	}
	if config.RetryFor < 0 {
		return nil, errors.New("the setting RetryFor must not be negative")
	}
	if config.RetryFor > 0 && (len(config.Queue) > 255 || !isText(config.Queue)) {
		return nil, errors.New("the setting Queue must be valid text of at most 255 bytes")
	}
	a := &attempts[T]{
		inbox: inbox, config: config.withDefaults(), transact: transact, process: mathrand.Int32(),
		metrics: newMetrics(inbox.Consumer, config.Queue),
	}
	a.problems.publish = func(status Status) { a.config.Health.status.Store(&status) }
	return a, nil
}

// check returns an error unless the database accepts a claim. The trial claim is rolled back.
func (a *attempts[T]) check(ctx context.Context) error {
	trial, err := a.inbox.newClaim(Message{ID: rand.Text()}, a.defers())
	if err == nil {
		err = a.claimAnd(ctx, trial, &progress{}, false, func(T, session) error { return errRollback })
	}
	if errors.Is(err, errRollback) {
		return nil
	}
	return explain(err)
}

// claimOf returns the claim for a job, or ErrPoison if it cannot be claimed.
func (a *attempts[T]) claimOf(j *job) (claim, error) {
	c, err := a.inbox.newClaim(j.message.Message, a.defers())
	if t := j.taken; t != nil {
		c.ID, c.Aggregate, c.Seq, c.source, c.taken = t.ID, t.Aggregate, t.Seq, t.Source, &t.Number
	}
	return c, err
}

// run makes one attempt. A job is left with an outcome, a rejection or the time of its next try. Jobs of a batch
// can also be left unchanged.
func (a *attempts[T]) run(ctx context.Context, jobs []*job, handler HandlerOf[T]) {
	first := jobs[0]
	if a.defers() && first.taken == nil { // A retry has entered the gate before it was taken.
		a.gate.enter(first.alone)
		defer a.gate.leave(first.alone)
	}
	started := time.Now()
	first.tried = true
	c, err := a.claimOf(first)
	if err != nil {
		a.afterError(jobs, err)
		a.endAttempt(first, 0)
		return
	}
	defer a.watch(ctx)()
	var failed *job
	mayRun, err := a.noteStart(ctx, first, c)
	if mayRun {
		failed, err = a.handle(ctx, jobs, c, handler)
	}
	if err == nil {
		first.outages = 0
		a.problems.clear(first)
	} else if ctx.Err() == nil {
		a.afterError(jobs, err)
	}
	if unreached := slices.IndexFunc(jobs, func(j *job) bool { return !j.tried }); unreached > 0 {
		jobs = jobs[:unreached]
	}
	for _, j := range jobs {
		if j.outcome != "" || j.rejection != nil || j == failed {
			a.endAttempt(j, time.Since(started)/time.Duration(len(jobs)))
		}
	}
}

// abandon keeps a shutdown from being counted as a crash.
func (a *attempts[T]) abandon(jobs []*job) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	for _, j := range jobs {
		a.problems.clear(j)
	}
	for _, j := range jobs {
		if err := a.cancelNote(ctx, j); err != nil {
			a.log(slog.LevelWarn, j, "the shutdown may count as an attempt", "error", err)
			return
		}
	}
}

// claimAnd claims a message in a new transaction and calls work.
func (a *attempts[T]) claimAnd(ctx context.Context, c claim, p *progress, takeTurn bool, work func(T, session) error) error {
	for {
		readCommitted := a.readCommitted.Load()
		err := a.transact(ctx, func(argument T, s session) error {
			// database/sql needs a round trip for each statement of the setup.
			_, isSQL := s.(sqlSession)
			*p = progress{oneCall: isSQL && !a.avoidOneCall.Load() && !readCommitted && !takeTurn}
			source, setup := anyIsolation, []string(nil)
			if p.oneCall {
				source = fmt.Sprintf("postrider.inbox_guard(%d, %d)", a.process, a.timeout())
			} else {
				setup = a.setup(readCommitted)
				if takeTurn {
					// This waits for the consumer's other batches that have taken the lock, in any process.
					setup = append(setup, fmt.Sprintf("select pg_advisory_xact_lock(1886352245, hashtext('%x'))::text", a.inbox.Consumer))
				}
				setup = append(setup, guard...)
			}
			verdict, err := s.fetch(ctx, setup, a.inbox.claimStatement(c, source))
			if err = cmp.Or(err, Verdict(verdict).err()); err != nil {
				return err
			}
			p.verdicts = append(p.verdicts, Verdict(verdict))
			return work(argument, s)
		})
		if err == nil || len(p.verdicts) > 0 || !a.fallBack(err, p.oneCall, readCommitted) {
			return err
		}
		*p = progress{}
	}
}

// fallBack returns whether a claim that has failed can succeed with another setup, and selects that.
func (a *attempts[T]) fallBack(err error, oneCall, readCommitted bool) bool {
	if sqlstate(err) == "PR001" && !readCommitted {
		a.readCommitted.Store(true)
		a.warnOnce("handlers run in READ COMMITTED instead of the configured isolation level, because the inbox is too old: " +
			"run `postrider init --inbox` and restart the consumer")
		return true
	}
	// A function cannot override a role's default_transaction_read_only.
	avoid := oneCall && (sqlstate(err) == "25006" || a.isMissing("inbox_guard", err))
	a.avoidOneCall.Store(avoid)
	return avoid
}

// handle claims, handles and commits. It returns the job whose failure was counted, if any.
func (a *attempts[T]) handle(ctx context.Context, jobs []*job, c claim, handler HandlerOf[T]) (*job, error) {
	var p progress
	until := a.turnsUntil.Load()
	takeTurn := len(jobs) > 1 && until != nil && time.Now().Before(*until)
	err := a.claimAnd(ctx, c, &p, takeTurn, func(argument T, s session) error {
		a.problems.clear(jobs[0])
		return p.handleAll(ctx, s, a.inbox, a.defers(), jobs, func(j *job) error {
			lent, takeBack := lend(argument, s)
			defer takeBack()
			return a.call(ctx, handler, j.message, lent)
		})
	})
	switch {
	case err == nil:
		for i, verdict := range p.verdicts {
			if verdict == Stale {
				if err := a.cancelNote(ctx, jobs[i]); err != nil {
					return nil, err
				}
			}
			jobs[i].outcome, jobs[i].noted = verdict, false
		}
		return nil, nil
	case isRefusal(err):
		return nil, cmp.Or(a.cancelNote(ctx, jobs[0]), err)
	case ctx.Err() != nil:
		return nil, err
	case p.failure != nil:
	case len(jobs) > 1 && jobs[1].tried:
		a.split(err)
		return nil, nil
	case len(p.verdicts) == 0 || p.verdicts[0] != Process:
		return nil, err
	default: // The commit failed.
		code := sqlstate(err)
		p.failure, p.lost = err, code == "" || strings.HasPrefix(code, "08") || strings.HasPrefix(code, "57P")
	}
	j := jobs[len(p.verdicts)-1]
	j.err = p.failure
	switch {
	case p.lost && !j.lost:
		// This is probably an outage. The handler is blamed if it recurs while the database works.
		a.log(slog.LevelWarn, j, "lost the database connection, retrying", errorAttributes(p.failure)...)
		j.lost, j.due = true, time.Now().Add(backoff(1, time.Second))
		return nil, nil
	case errors.Is(p.failure, ErrPoison) || errors.Is(p.failure, errEnded):
	case isConflict(p.failure) && j.conflicts < freeConflicts:
		a.afterConflict(jobs, j, p.failure)
		return nil, nil
	case j != jobs[0] && slices.Contains(interference, sqlstate(p.failure)):
		a.split(p.failure)
		return nil, nil
	}
	return j, a.recordFailure(ctx, jobs[:len(p.verdicts)], p.failure)
}

func (a *attempts[T]) afterConflict(jobs []*job, j *job, err error) {
	j.conflicts++
	j.alone = j.alone || j.conflicts >= conflictsBeforeAlone
	j.due = time.Now().Add(backoff(j.conflicts, 5*time.Second) / 10)
	if len(jobs) > 1 {
		a.split(err)
	}
}

// split deals with an error of a batch that costs no attempt. The jobs that it reached are now marked as tried.
func (a *attempts[T]) split(err error) {
	a.config.Logger.Warn("a batch failed, so its messages are handled singly", "error", err)
	if isConflict(err) {
		// Concurrent batches that update the same rows would deadlock again and again.
		until := time.Now().Add(turns)
		a.turnsUntil.Store(&until)
	}
}

// recordFailure deals with the failure of the last of the jobs that a transaction has claimed.
func (a *attempts[T]) recordFailure(ctx context.Context, claimed []*job, cause error) error {
	j := claimed[len(claimed)-1]
	if sqlstate(cause) == "23505" {
		a.metrics.uniqueViolations()
	}
	text := describeFailure(cause)
	// After errEnded, another attempt could repeat what the handler wrote outside the transaction.
	if errors.Is(cause, ErrPoison) || errors.Is(cause, errEnded) {
		j.rejection, j.failure = &RejectedError{"poison", 1, time.Now(), cause}, text
	} else if a.defers() {
		j.rejection, j.failure = &RejectedError{"failed", 1, time.Now(), cause}, text
	}
	if a.defers() {
		return nil // The failure is counted when the message is stored or settled.
	}
	// The aggregate's earlier messages in the batch were rolled back too, and must not become stale.
	for _, other := range claimed {
		if other.key != j.key {
			continue
		}
		if err := a.setBaseline(ctx, other); err != nil {
			return err
		}
	}
	counted, err := a.fetch(ctx, `select attempts || ' ' || extract(epoch from first_failed_at)::bigint
		from postrider.inbox_record_failure($1, $2, $3, $4)`, a.inbox.Consumer, j.message.ID, text, a.inbox.Source)
	if err != nil {
		return err
	}
	j.noted = false
	switch attempts, since := parseHistory(strings.Fields(counted)); {
	case j.rejection != nil:
		j.rejection.Attempts, j.rejection.FirstFailedAt = attempts, since
	case attempts == 0: // Another copy was completed in the meantime.
		j.outcome = Duplicate
	case attempts >= a.config.Attempts:
		j.rejection, j.failure = &RejectedError{"exhausted", attempts, since, cause}, text
	default:
		a.log(slog.LevelWarn, j, fmt.Sprintf("failure %d: %s", attempts, describe(cause)), errorAttributes(cause)...)
		j.due = time.Now().Add(backoff(attempts, 30*time.Second))
	}
	return nil
}

// afterError deals with an error that did not come from the handler.
func (a *attempts[T]) afterError(jobs []*job, err error) {
	j := jobs[0]
	j.err = err
	switch now := time.Now(); {
	case errors.Is(err, errDefer):
		j.rejection = &RejectedError{reasonDefer, 0, now, err}
	case errors.Is(err, ErrEarly):
		a.metrics.early()
		j.earlySince, j.due = cmp.Or(j.earlySince, now), now.Add(100*time.Millisecond)
		if a.defers() || now.Sub(j.earlySince) >= a.config.EarlyWait {
			j.rejection = &RejectedError{"early", 0, j.earlySince, err}
		}
	case errors.Is(err, ErrMismatch):
		a.metrics.mismatches()
		j.rejection = &RejectedError{"mismatch", 0, now, err}
	// These errors concern the message's own id or sequence number, so waiting does not help.
	case errors.Is(err, ErrPoison),
		slices.Contains([]string{"22P02", "22P05", "22021", "22003", "PR004", "PR005"}, sqlstate(err)):
		j.rejection = &RejectedError{"poison", 1, now, err}
	case isConflict(err):
		a.afterConflict(jobs, j, err)
	default:
		a.afterOutage(j, err)
		return
	}
	a.problems.clear(j)
}

// afterOutage postpones a job because the database cannot be used.
func (a *attempts[T]) afterOutage(j *job, err error) {
	err = explain(err)
	a.log(slog.LevelWarn, j, "cannot use the database, retrying", "error", err)
	a.problems.set(j, "database", describe(err))
	j.outages++
	j.lost, j.unreachable, j.due = false, true, time.Now().Add(backoff(j.outages, 5*time.Second))
}

// noteStart makes an attempt at a redelivered message count even if the process dies. It returns whether the
// handler may run now.
func (a *attempts[T]) noteStart(ctx context.Context, j *job, c claim) (bool, error) {
	if !j.message.Redelivered || j.noted || j.taken != nil {
		return true, nil
	}
	if err := a.setBaseline(ctx, j); err != nil {
		return false, err
	}
	const columns = "select concat_ws('|', verdict, attempts, extract(epoch from first_failed_at)::bigint, last_error) from "
	var answer string
	var err error
	exhausted := "exhausted"
	if a.defers() {
		// A retry can run beside even a single worker.
		exhausted = "crashed"
		answer, err = a.fetch(ctx, columns+"postrider.inbox_start_in_order($1, $2, $3, $4, $5)",
			a.inbox.Consumer, c.ID, c.Aggregate, j.alone, c.source)
	} else {
		answer, err = a.fetch(ctx, columns+"postrider.inbox_start_attempt($1, $2, $3, $4, $5)",
			a.inbox.Consumer, c.ID, min(a.config.Attempts, math.MaxInt32), j.alone || a.config.Workers == 1, c.source)
		if a.isMissing("inbox_start_attempt", err) {
			return true, nil
		}
	}
	fields := strings.Split(answer, "|")
	switch fields[0] {
	case "defer":
		return false, errDefer
	case "exhausted":
		attempts, since := parseHistory(fields[1:])
		j.rejection = &RejectedError{exhausted, attempts, since, errors.New(fields[3])}
	}
	j.alone, j.noted = j.alone || fields[0] == "alone", err == nil && fields[0] == "start"
	return j.noted, err
}

func (a *attempts[T]) cancelNote(ctx context.Context, j *job) (err error) {
	if j.noted {
		const query = "select postrider.inbox_cancel_attempt($1, $2, $3)::text"
		_, err = a.fetch(ctx, query, a.inbox.Consumer, j.message.ID, a.inbox.Source)
		j.noted = err != nil
	}
	return err
}

// watch sends heartbeats during a slow attempt. They show that this process is alive, and end the sessions of a
// frozen one that blocks it.
func (a *attempts[T]) watch(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	timer := time.AfterFunc(time.Second, func() {
		for ; ctx.Err() == nil; sleep(ctx, heartbeatInterval) {
			if a.heartbeat.TryLock() {
				a.beat(ctx)
				a.heartbeat.Unlock()
			}
		}
	})
	return func() {
		timer.Stop()
		cancel()
	}
}

func (a *attempts[T]) beat(ctx context.Context) {
	const query = "select count(pg_terminate_backend(pid))::text from postrider.inbox_heartbeat($1) as pid"
	if ended, err := a.fetch(ctx, query, a.process); err == nil && ended != "0" {
		a.config.Logger.Warn("terminated " + ended + " database sessions of a frozen consumer")
	} else if err != nil && ctx.Err() == nil && !a.isMissing("inbox_heartbeat", err) {
		a.config.Logger.Warn("cannot check for frozen consumers", "error", err)
	}
}

// fetch runs a query in a transaction of its own.
func (a *attempts[T]) fetch(ctx context.Context, query string, arguments ...any) (value string, err error) {
	err = a.transact(ctx, func(_ T, s session) (err error) {
		value, err = s.fetch(ctx, a.setup(true), statement{query, arguments})
		return err
	})
	return value, err
}

// setup overrides the role's defaults, locally so that a pooler can be used, and names the process.
func (a *attempts[T]) setup(readCommitted bool) []string {
	mode := "set transaction read write"
	if readCommitted {
		mode = "set transaction isolation level read committed read write"
	}
	return []string{mode, fmt.Sprintf(`select set_config('statement_timeout', '%d', true),
		set_config('lock_timeout', '0', true), set_config('idle_in_transaction_session_timeout', '0', true),
		pg_advisory_xact_lock_shared(1886352244, %d)::text`, a.timeout(), a.process)}
}

// timeout returns the time limit of a statement in milliseconds.
func (a *attempts[T]) timeout() int64 {
	return min(a.config.StatementTimeout.Milliseconds(), math.MaxInt32)
}

// isMissing recognises the inbox of an earlier release, and warns once.
func (a *attempts[T]) isMissing(function string, err error) bool {
	if sqlstate(err) != "42883" {
		return false
	}
	a.warnOnce("postrider." + function + " is missing: run `postrider init --inbox`")
	return true
}

// parseHistory reads the number of attempts and the time of the first failure. There may be neither.
func parseHistory(fields []string) (attempts int, since time.Time) {
	if len(fields) < 2 {
		return 0, time.Now()
	}
	attempts, _ = strconv.Atoi(fields[0])
	epoch, _ := strconv.ParseInt(fields[1], 10, 64)
	return attempts, time.Unix(epoch, 0)
}
