package inbox

import (
	"cmp"
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
)

// ProcessOnce makes a single attempt on a new connection. It returns the error of the handler or the database, and
// neither retries nor defers the message. It is meant for tests; see the package postridertest.
func (i Inbox) ProcessOnce(ctx context.Context, m Delivery, handler HandlerOf[pgx.Tx], options Options) (Verdict, error) {
	connections, err := newPool(options.Config, 1)
	if err != nil {
		return "", err
	}
	defer connections.close()
	return processOnce(ctx, i, connections, m, handler, options)
}

// ProcessOnceIn is like [Inbox.ProcessOnce], but the application supplies the transaction.
func ProcessOnceIn[T any](ctx context.Context, inbox Inbox, database Database[T], m Delivery, handler HandlerOf[T], options Options) (Verdict, error) {
	return processOnce(ctx, inbox, database, m, handler, options)
}

func processOnce[T any](ctx context.Context, inbox Inbox, database transactor[T], m Delivery, handler HandlerOf[T], options Options) (Verdict, error) {
	r, err := newRunner(inbox, database, options.ofProcessor())
	if err != nil {
		return "", err
	}
	j := &job{message: m.withOriginalRoute()}
	defer r.abandon(ctx, j)
	r.attemptInTurn(ctx, []*job{j}, handler)
	if j.done() {
		return j.verdict(), nil
	}
	// The next message of the aggregate must not overtake this one.
	if j.step.reason == "failed" || j.step.reason == "poison" {
		if err := r.setBaseline(ctx, j); err != nil {
			return "", err
		}
	}
	if code := sqlstate(j.result.err); j.result.kind == kindOutage && (code == "3F000" || code == "42883") {
		return "", fmt.Errorf("this database has no inbox, so install it first: %w", j.result.err)
	}
	return "", cmp.Or(j.result.err, ctx.Err(), fmt.Errorf("the message was not handled (%s)", j.result.kind))
}
