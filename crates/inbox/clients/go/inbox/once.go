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
	j := &job{message: m.withOriginalRoute()}
	defer p.attempts.problems.clear(j)
	var returned error
	p.attempts.run(ctx, []*job{j}, func(ctx context.Context, m Delivery, tx T) error {
		returned = handler(ctx, m, tx)
		return returned
	})
	switch code := sqlstate(j.err); {
	case j.outcome != "":
		return j.outcome, nil
	case returned != nil:
		return "", returned
	case j.unreachable && (code == "3F000" || code == "42883"):
		return "", fmt.Errorf("this database has no inbox, so install it first: %w", j.err)
	case j.rejection != nil:
		return "", j.rejection
	}
	return "", cmp.Or(j.err, ctx.Err())
}
