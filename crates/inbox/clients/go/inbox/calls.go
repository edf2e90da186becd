package inbox

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"time"

	"go.opentelemetry.io/otel/trace"
)

// The server ends a short transaction whose client has been silent for this long.
const shortIdleLimit = 20 * time.Second

// calls runs the library's short transactions.
type calls struct {
	inbox     Inbox
	config    Options
	transact  func(ctx context.Context, work func(*watched) error) error
	ownPool   bool
	process   int32
	fallbacks fallbacks
	watchdog  *watchdog
}

// fetch runs a query in a transaction of its own.
func (c *calls) fetch(ctx context.Context, query string, arguments ...any) (value string, err error) {
	err = c.transact(ctx, func(t *watched) (err error) {
		value, err = t.fetch(c.setup(t, true, shortIdleLimit), statement{query, arguments})
		return err
	})
	return value, err
}

// setup overrides the role's defaults, locally so that a pooler can be used, and names the process and the transaction.
func (c *calls) setup(t *watched, readCommitted bool, idleLimit time.Duration) []statement {
	mode := "set transaction read write"
	if readCommitted {
		mode = "set transaction isolation level read committed read write"
	}
	settings := fmt.Sprintf(`select set_config('statement_timeout', '%d', true),
		set_config('lock_timeout', '0', true), set_config('idle_in_transaction_session_timeout', '%d', true),
		pg_advisory_xact_lock_shared(1886352244, %d)::text, pg_advisory_xact_lock_shared($1::bigint)::text`,
		c.timeout(), idleLimit.Milliseconds(), c.process)
	return []statement{{text: mode}, {settings, []any{t.key}}}
}

// timeout returns the time limit of a statement in milliseconds.
func (c *calls) timeout() int64 {
	return min(c.config.StatementTimeout.Milliseconds(), math.MaxInt32)
}

// deadline returns how long the library waits for a server that shows no sign of life.
func (c *calls) deadline() time.Duration {
	return cmp.Or(time.Duration(c.timeout())*time.Millisecond, defaultStatementTimeout) + 5*time.Second
}

// untraced returns a context whose span is not sampled, so that an instrumented driver records no spans under it.
func untraced(ctx context.Context) context.Context {
	config := trace.SpanContextConfig{TraceID: trace.TraceID{1}, SpanID: trace.SpanID{1}}
	return trace.ContextWithSpanContext(ctx, trace.NewSpanContext(config))
}
