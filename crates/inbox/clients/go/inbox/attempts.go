package inbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"math"
	mathrand "math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

// A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
// library's transaction, so they also reveal that a handler has replaced it.
var guard = []string{
	"declare postrider_guard cursor with hold for select current_setting('postrider: a handler must not commit')",
	"savepoint postrider_guard",
}

const (
	checkGuard   = "move 0 in postrider_guard"
	releaseGuard = "close postrider_guard"
	examineGuard = "rollback to savepoint postrider_guard"

	// postrider.inbox_heartbeat allows 20 seconds.
	heartbeatInterval = 3 * time.Second
)

var (
	errRollback = errors.New("rolled back by the inbox")
	errEnded    = errors.New("the handler committed or rolled back, and may have written outside the transaction")
)

// attempts runs handlers in inbox transactions, and decides what becomes of each message. It is safe for
// concurrent use, as long as each job has one caller at a time.
type attempts[T any] struct {
	inbox    Inbox
	config   Options
	transact transactor[T]
	process  int32
	setup    []string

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
	config, process := config.withDefaults(), mathrand.Int32()
	// These override the role's defaults, locally so that a pooler can be used, and name the process.
	setup := []string{
		"set transaction isolation level read committed read write",
		fmt.Sprintf(`select set_config('statement_timeout', '%d', true), set_config('lock_timeout', '0', true),
			set_config('idle_in_transaction_session_timeout', '0', true),
			pg_advisory_xact_lock_shared(1886352244, %d)::text`,
			min(config.StatementTimeout.Milliseconds(), math.MaxInt32), process),
	}
	return &attempts[T]{inbox: inbox, config: config, transact: transact, process: process, setup: setup}, nil
}

// check returns an error unless the database accepts a claim. The trial claim is rolled back.
func (a *attempts[T]) check(ctx context.Context) error {
	err := a.transact(ctx, func(_ T, s session) error {
		_, err := s.fetch(ctx, a.setup, a.inbox.claim(claimRow{ID: rand.Text(), Hash: Message{}.hash()}))
		return cmp.Or(err, errRollback)
	})
	if errors.Is(err, errRollback) {
		return nil
	}
	return err
}

// run makes one attempt. Afterwards each job has an outcome, a rejection, or the time of its next try.
func (a *attempts[T]) run(ctx context.Context, jobs []*job, handler HandlerOf[T]) {
	first, started := jobs[0], time.Now()
	rows := make([]claimRow, len(jobs))
	for i, j := range jobs {
		var err error
		if rows[i], err = a.inbox.claimRow(j.message.Message); err != nil {
			a.afterError(j, err)
			a.report(j, 0)
			return
		}
	}
	defer a.watch(ctx)()
	var failed *job
	mayRun, err := a.noteStart(ctx, first)
	if mayRun {
		failed, err = a.handle(ctx, jobs, rows, handler)
	}
	if err == nil {
		first.outages = 0
	} else if len(jobs) == 1 && ctx.Err() == nil {
		a.afterError(first, err)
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

// handle claims, handles and commits. It returns the job whose failure was counted, if any.
func (a *attempts[T]) handle(ctx context.Context, jobs []*job, rows []claimRow, handler HandlerOf[T]) (*job, error) {
	var verdicts []string
	var current *job
	var failure error
	var lost bool
	err := a.transact(ctx, func(argument T, s session) error {
		claimed, err := s.fetch(ctx, slices.Concat(a.setup, guard), a.inbox.claim(rows...))
		verdicts = strings.Fields(claimed)
		var work []*job
		for i, verdict := range verdicts {
			if err = cmp.Or(err, Verdict(verdict).err()); Verdict(verdict) == Process {
				work = append(work, jobs[i])
			}
		}
		if err != nil {
			return err
		}
		for i, j := range work {
			current = j
			if failure = a.call(ctx, handler, j.message, argument); failure == nil && i < len(work)-1 {
				failure = s.exec(ctx, checkGuard)
			}
			if failure != nil {
				break
			}
		}
		if failure == nil {
			if failure = s.exec(ctx, releaseGuard); failure == nil || current == nil {
				return failure
			}
		}
		err = s.exec(ctx, examineGuard)
		if code := sqlstate(err); code == "25P01" || code == "3B001" || errors.Is(err, sql.ErrTxDone) {
			failure = fmt.Errorf("%w: %w", errEnded, failure)
		} else {
			// pgx also closes the connection when the handler's own deadline passes, which is not an outage.
			lost = err != nil && !errors.Is(failure, context.DeadlineExceeded)
		}
		return errRollback
	})
	switch {
	case err == nil:
		for i, j := range jobs {
			if Verdict(verdicts[i]) == Stale {
				if err := a.cancelNote(ctx, j); err != nil {
					return nil, err
				}
			}
			j.outcome, j.noted = Verdict(verdicts[i]), false
		}
		return nil, nil
	case errors.Is(err, ErrEarly) || errors.Is(err, ErrMismatch):
		return nil, cmp.Or(a.cancelNote(ctx, jobs[0]), err)
	case current == nil || ctx.Err() != nil || failure == nil && len(jobs) > 1:
		return nil, err
	case failure == nil: // The commit failed.
		code := sqlstate(err)
		failure, lost = err, code == "" || strings.HasPrefix(code, "08") || strings.HasPrefix(code, "57P")
	}
	if lost && !current.lost {
		// This is probably an outage. The handler is blamed if it recurs while the database works.
		a.config.Logger.Warn(current.message.ID+": lost the database connection, retrying", "error", failure)
		current.lost, current.due = true, time.Now().Add(backoff(1, time.Second))
		return nil, nil
	}
	return current, a.recordFailure(ctx, current, failure)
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
func (a *attempts[T]) afterError(j *job, err error) {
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
	default:
		a.config.Logger.Warn("cannot use the database, retrying", "error", err)
		j.outages++
		j.lost, j.due = false, now.Add(backoff(j.outages, 5*time.Second))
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
		value, err = s.fetch(ctx, a.setup, statement{query, arguments})
		return err
	})
	return value, err
}

// isMissing recognises the inbox of an earlier release, and warns once.
func (a *attempts[T]) isMissing(function string, err error) bool {
	if sqlstate(err) != "42883" {
		return false
	}
	if _, warned := a.warned.LoadOrStore(function, true); !warned {
		a.config.Logger.Warn("postrider." + function + " is missing: run `postrider init --inbox`")
	}
	return true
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
