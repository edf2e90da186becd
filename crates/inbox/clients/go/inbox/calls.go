package inbox

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"
)

const (
	// The server ends a short transaction whose client has been silent for this long.
	shortIdleLimit = 20 * time.Second
	// How long a worker waits for a message that another transaction holds. A heartbeat has to fit into this time,
	// because it finds a frozen process only while that blocks this one.
	lockWait = 3 * time.Second
)

// calls runs the library's short transactions, and proves each commit that can lead to an acknowledgement.
type calls struct {
	inbox    Inbox
	config   Options
	transact func(ctx context.Context, work func(*watch) error) error
	ownPool  bool
	watchdog *watchdog
	warned   sync.Map // The texts that warnOnce has logged.
}

func (c *calls) warnOnce(text string) {
	if _, warned := c.warned.LoadOrStore(text, true); !warned {
		c.config.Logger.Warn(text)
	}
}

// transactAndProve runs work in a transaction. If work has fetched a ticket, it returns nil only when the server has
// confirmed the commit.
func transactAndProve[T any](ctx context.Context, c *calls, database transactor[T], work func(T, *watch) error) error {
	var p *proof
	err := supervise(ctx, c.watchdog, database, func(argument T, t *watch) error {
		t.proof = proof{repeated: p != nil}
		p = &t.proof
		return work(argument, t)
	})
	if err != nil {
		return err
	}
	return p.confirm(func(question statement) (string, error) { return c.askAboutCommit(ctx, question) })
}

// askAboutCommit sends no setup, which could fail in the transaction of a test. The question takes no lock.
func (c *calls) askAboutCommit(ctx context.Context, question statement) (answer string, err error) {
	// A shutdown lets a commit finish, which would be in vain without the answer.
	ctx, cancel := withGrace(ctx, grace)
	defer cancel()
	err = c.transact(ctx, func(t *watch) (err error) {
		answer, err = t.fetch(nil, question)
		return err
	})
	return answer, err
}

// fetch runs a query in a transaction of its own.
func (c *calls) fetch(ctx context.Context, query string, arguments ...any) (string, error) {
	return c.call(ctx, callOptions{}, statement{query, arguments})
}

// fetchImpatiently is like fetch, but waits only briefly for a lock.
func (c *calls) fetchImpatiently(ctx context.Context, query string, arguments ...any) (string, error) {
	return c.call(ctx, callOptions{lockLimit: lockWait}, statement{query, arguments})
}

type callOptions struct {
	lockLimit  time.Duration
	needsProof bool // An acknowledgement can follow the call.
}

func (c *calls) call(ctx context.Context, options callOptions, query statement) (value string, err error) {
	err = c.transact(ctx, func(t *watch) (err error) {
		fetch := t.fetch
		if options.needsProof {
			fetch = t.fetchWithTicket
		}
		value, err = fetch(setup(t, true, limits{c.timeout(), options.lockLimit, shortIdleLimit}), query)
		return err
	})
	return value, err
}

// limits are the server's timeouts for a transaction. Zero turns one off.
type limits struct{ statement, lock, idle time.Duration }

// setup overrides the role's defaults, locally so that a pooler can be used, and marks the session.
func setup(t *watch, readCommitted bool, l limits) []statement {
	mode := "set transaction read write"
	if readCommitted {
		mode = "set transaction isolation level read committed read write"
	}
	settings := fmt.Sprintf(`select set_config('statement_timeout', '%d', true),
		set_config('lock_timeout', '%d', true), set_config('idle_in_transaction_session_timeout', '%d', true),
		pg_advisory_xact_lock_shared(1886352244, $1::integer)::text`,
		l.statement.Milliseconds(), l.lock.Milliseconds(), l.idle.Milliseconds())
	return []statement{{text: mode}, {settings, []any{t.number}}}
}

// timeout returns the time limit of a statement, as PostgreSQL can represent it.
func (c *calls) timeout() time.Duration {
	return min(c.config.StatementTimeout.Truncate(time.Millisecond), math.MaxInt32*time.Millisecond)
}

// deadline returns how long the library waits for a server that shows no sign of life.
func (c *calls) deadline() time.Duration {
	return cmp.Or(c.timeout(), defaultStatementTimeout) + grace
}

// untraced returns a context whose span is not sampled, so that an instrumented driver records no spans under it.
func untraced(ctx context.Context) context.Context {
	config := trace.SpanContextConfig{TraceID: trace.TraceID{1}, SpanID: trace.SpanID{1}}
	return trace.ContextWithSpanContext(ctx, trace.NewSpanContext(config))
}
