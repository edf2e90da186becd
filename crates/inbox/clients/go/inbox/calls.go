package inbox

import (
	"context"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/trace"
)

const (
	// The server ends a short transaction whose client has been silent for this long.
	shortIdleLimit = 20 * time.Second
	// How long a worker waits for a message that another transaction holds.
	lockWait = 3 * time.Second
)

// calls runs the library's short transactions, and proves each commit that can lead to an acknowledgement.
type calls struct {
	inbox      Inbox
	config     Options
	transact   func(ctx context.Context, work func(*watch) error) error
	ownPool    bool
	supervisor *supervisor
}

// transactAndProve runs work in a transaction. If work has fetched a ticket, it returns nil only when the server has
// confirmed the commit.
func transactAndProve[T any](ctx context.Context, c *calls, database transactor[T], work func(T, *watch) error) error {
	var p *proof
	err := supervise(ctx, c.supervisor, database, func(argument T, t *watch) error {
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
		answer, err = t.fetch(frame{}, question)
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
			fetch, query = t.fetchWithTicket, withTicket(query)
		}
		setup := []string{"set transaction isolation level read committed read write", callSetup(c.timeout(), options)}
		value, err = fetch(frame{before: setup}, query)
		return err
	})
	return value, err
}

// callSetup prepares a short transaction. Only one with a ticket may wait for a synchronous standby.
//
// The settings override the role's defaults. They are local, so that a pooler can be used.
func callSetup(timeout time.Duration, options callOptions) string {
	text := fmt.Sprintf("select set_config('statement_timeout', '%d', true), set_config('lock_timeout', '%d', true), "+
		"set_config('idle_in_transaction_session_timeout', '%d', true)",
		timeout.Milliseconds(), options.lockLimit.Milliseconds(), shortIdleLimit.Milliseconds())
	if !options.needsProof {
		text += ", set_config('synchronous_commit', 'local', true)"
	}
	return text
}

// timeout returns the time limit of a statement, as PostgreSQL can represent it.
func (c *calls) timeout() time.Duration {
	return min(max(c.config.StatementTimeout.Truncate(time.Millisecond), time.Millisecond), longestTimeout)
}

// idleLimit returns the server's limit for a handler, which lets the library's own come first.
func (c *calls) idleLimit() time.Duration {
	return c.config.HandlerTimeout + 2*time.Second
}

// deadline returns how long the library waits for the answer to a statement.
func (c *calls) deadline() time.Duration {
	return c.timeout() + grace
}

// untraced returns a context whose span is not sampled, so that an instrumented driver records no spans under it.
func untraced(ctx context.Context) context.Context {
	config := trace.SpanContextConfig{TraceID: trace.TraceID{1}, SpanID: trace.SpanID{1}}
	return trace.ContextWithSpanContext(ctx, trace.NewSpanContext(config))
}
