package inbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	mathrand "math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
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
	return &attempts[T]{inbox: inbox, config: config.withDefaults(), transact: transact, process: mathrand.Int32()}, nil
}

// check returns an error unless the database accepts a claim. The trial claim is rolled back.
func (a *attempts[T]) check(ctx context.Context) error {
	trial, err := a.inbox.claimArguments(Message{ID: rand.Text()})
	if err == nil {
		err = a.claimAnd(ctx, trial, &progress{}, false, func(T, session) error { return errRollback })
	}
	if errors.Is(err, errRollback) {
		return nil
	}
	return err
}

// run makes one attempt. A job is left with an outcome, a rejection or the time of its next try. Jobs of a batch
// can also be left unchanged.
func (a *attempts[T]) run(ctx context.Context, jobs []*job, handler HandlerOf[T]) {
	first, started := jobs[0], time.Now()
	first.tried = true
	arguments, err := a.inbox.claimArguments(first.message.Message)
	if err != nil {
		a.afterError(jobs, err)
		a.report(first, 0)
		return
	}
	defer a.watch(ctx)()
	var failed *job
	mayRun, err := a.noteStart(ctx, first)
	if mayRun {
		failed, err = a.handle(ctx, jobs, arguments, handler)
	}
	if err == nil {
		first.outages = 0
	} else if ctx.Err() == nil {
		a.afterError(jobs, err)
	}
	if unreached := slices.IndexFunc(jobs, func(j *job) bool { return !j.tried }); unreached > 0 {
		jobs = jobs[:unreached]
	}
	for _, j := range jobs {
		if j.outcome != "" || j.rejection != nil || j == failed {
			a.report(j, time.Since(started)/time.Duration(len(jobs)))
		}
	}
}

// abandon keeps a shutdown from being counted as a crash.
func (a *attempts[T]) abandon(jobs []*job) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	for _, j := range jobs {
		if err := a.cancelNote(ctx, j); err != nil {
			a.config.Logger.Warn("the shutdown may count as an attempt", "error", err)
			return
		}
	}
}

// claimAnd claims a message in a new transaction and calls work.
func (a *attempts[T]) claimAnd(ctx context.Context, arguments []any, p *progress, takeTurn bool, work func(T, session) error) error {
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
			verdict, err := s.fetch(ctx, setup, claim(arguments, source))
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
func (a *attempts[T]) handle(ctx context.Context, jobs []*job, arguments []any, handler HandlerOf[T]) (*job, error) {
	var p progress
	until := a.turnsUntil.Load()
	takeTurn := len(jobs) > 1 && until != nil && time.Now().Before(*until)
	err := a.claimAnd(ctx, arguments, &p, takeTurn, func(argument T, s session) error {
		return p.handleAll(ctx, s, a.inbox, jobs, func(j *job) error {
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
	case errors.Is(err, ErrEarly) || errors.Is(err, ErrMismatch):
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
		a.config.Logger.Warn(j.message.ID+": lost the database connection, retrying", "error", p.failure)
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
	return j, a.recordFailure(ctx, j, p.failure)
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

// call runs the handler in a span that is a child of the span that emitted the message.
func (a *attempts[T]) call(ctx context.Context, handler HandlerOf[T], m Delivery, argument T) (err error) {
	if parent, traced := m.Headers["traceparent"].(string); traced {
		ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{"traceparent": parent})
		var span trace.Span
		ctx, span = otel.Tracer("postrider").Start(ctx, "process "+a.inbox.Consumer,
			trace.WithSpanKind(trace.SpanKindConsumer), trace.WithAttributes(attribute.String("messaging.message.id", m.ID)))
		defer func() {
			if err != nil {
				span.SetStatus(codes.Error, describe(err))
			}
			span.End()
		}()
	}
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("the handler panicked: %v", value)
		}
	}()
	return handler(ctx, m, argument)
}

func (a *attempts[T]) recordFailure(ctx context.Context, j *job, cause error) error {
	// After errEnded, another attempt could repeat what the handler wrote outside the transaction.
	if errors.Is(cause, ErrPoison) || errors.Is(cause, errEnded) {
		j.rejection = &RejectedError{"poison", 1, time.Now(), cause}
	}
	counted, err := a.fetch(ctx, `select attempts || ' ' || extract(epoch from first_failed_at)::bigint
		from postrider.inbox_record_failure($1, $2, $3, $4)`, a.inbox.Consumer, j.message.ID, describe(cause), a.inbox.Source)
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
		j.rejection = &RejectedError{"exhausted", attempts, since, cause}
	default:
		a.config.Logger.Warn(fmt.Sprintf("%s: failure %d: %s", j.message.ID, attempts, describe(cause)))
		j.due = time.Now().Add(backoff(attempts, 30*time.Second))
	}
	return nil
}

// afterError deals with an error that did not come from the handler.
func (a *attempts[T]) afterError(jobs []*job, err error) {
	j := jobs[0]
	j.err = err
	switch now := time.Now(); {
	case errors.Is(err, ErrEarly):
		j.earlySince, j.due = cmp.Or(j.earlySince, now), now.Add(100*time.Millisecond)
		if now.Sub(j.earlySince) >= a.config.EarlyWait {
			j.rejection = &RejectedError{"early", 0, j.earlySince, err}
		}
	case errors.Is(err, ErrMismatch):
		j.rejection = &RejectedError{"mismatch", 0, now, err}
	// These errors concern the message's own id or sequence number, so waiting does not help.
	case errors.Is(err, ErrPoison),
		slices.Contains([]string{"22P02", "22P05", "22021", "22003", "PR004", "PR005"}, sqlstate(err)):
		j.rejection = &RejectedError{"poison", 1, now, err}
	case isConflict(err):
		a.afterConflict(jobs, j, err)
	default:
		a.config.Logger.Warn("cannot use the database, retrying", "error", err)
		j.outages++
		j.lost, j.unreachable, j.due = false, true, now.Add(backoff(j.outages, 5*time.Second))
	}
}

// noteStart makes an attempt at a redelivered message count even if the process dies. It returns whether the
// handler may run now.
func (a *attempts[T]) noteStart(ctx context.Context, j *job) (bool, error) {
	if !j.message.Redelivered || j.noted {
		return true, nil
	}
	answer, err := a.fetch(ctx, `select concat_ws('|', verdict, attempts, extract(epoch from first_failed_at)::bigint,
		last_error) from postrider.inbox_start_attempt($1, $2, $3, $4, $5)`,
		a.inbox.Consumer, j.message.ID, min(a.config.Attempts, math.MaxInt32), j.alone || a.config.Workers == 1, a.inbox.Source)
	if a.isMissing("inbox_start_attempt", err) {
		return true, nil
	}
	fields := strings.Split(answer, "|")
	if fields[0] == "exhausted" {
		attempts, since := parseHistory(fields[1:])
		j.rejection = &RejectedError{"exhausted", attempts, since, errors.New(fields[3])}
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

func (a *attempts[T]) warnOnce(text string) {
	if _, warned := a.warned.LoadOrStore(text, true); !warned {
		a.config.Logger.Warn(text)
	}
}

func (a *attempts[T]) report(j *job, duration time.Duration) {
	outcome := cmp.Or(string(j.outcome), "retry")
	if j.rejection != nil {
		outcome, j.alone, j.due = j.rejection.Reason, false, time.Time{}
	}
	if a.config.OnOutcome != nil {
		a.config.OnOutcome(j.message, outcome, duration)
	}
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
