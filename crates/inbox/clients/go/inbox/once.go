package inbox

import (
	"cmp"
	"context"
	"fmt"
)

// ProcessOnce makes a single attempt, and returns the error of the handler or the database instead of retrying.
// It is meant for tests; see the package postridertest.
func (p *ProcessorOf[T]) ProcessOnce(ctx context.Context, m Delivery, handler HandlerOf[T]) (Verdict, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	r, j := p.runner, &job{message: m.withOriginalRoute()}
	defer r.reporter.problems.clear(j)
	defer r.watchdog.close()
	var returned error
	r.attemptInTurn(ctx, []*job{j}, func(ctx context.Context, m Delivery, tx T) error {
		returned = handler(ctx, m, tx)
		return returned
	})
	attempted := j.result
	isRefused, reason := j.step.action == actionStore, cmp.Or(j.step.reason, "defer")
	// The message is never deferred, because the caller keeps it.
	if isRefused && !r.deferrals.attended.Load() {
		r.advance(ctx, []*job{j}, nil)
	}
	switch code := sqlstate(attempted.err); {
	case returned != nil:
		return "", returned
	case j.done():
		return j.verdict()
	case attempted.kind == kindOutage && (code == "3F000" || code == "42883"):
		return "", fmt.Errorf("this database has no inbox, so install it first: %w", attempted.err)
	case isRefused:
		return "", j.rejection(attempted, reason)
	}
	return "", cmp.Or(attempted.err, ctx.Err())
}
