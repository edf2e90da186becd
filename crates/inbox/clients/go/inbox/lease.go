package inbox

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5"

	"postrider/internal/routing"
)

// Querier is implemented by pgx's connections, pools and transactions.
type Querier interface {
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

// Lease is the result of [Inbox.Begin]. Its methods apply if the verdict is Process or Reconcile. They fail
// with SQLSTATE PR002 once another worker has taken the message over.
type Lease struct {
	Verdict Verdict
	Fence   int64

	inbox     Inbox
	messageID string
}

// Begin commits a lease on a message whose side effect is outside the database. It can return [ErrMismatch].
// Pass a connection or a pool, and not a transaction.
func (i Inbox) Begin(ctx context.Context, db Querier, m Message, duration time.Duration) (Lease, error) {
	if _, inTransaction := db.(pgx.Tx); inTransaction {
		return Lease{}, errors.New("a lease must be committed before the side effect: pass a connection or pool")
	}
	const query = `select verdict, coalesce(fence, 0)
		from postrider.inbox_begin($1, $2, source => $3, content_sha256 => decode($4, 'hex'), lease => $5)`
	lease := Lease{inbox: i, messageID: m.ID}
	row := queryAtOnce(ctx, db, query, i.Consumer, m.ID, i.Source, m.hash(), duration)
	if err := row.Scan(&lease.Verdict, &lease.Fence); err != nil {
		return Lease{}, err
	}
	return lease, lease.Verdict.err()
}

// Complete records that the side effect happened.
func (l Lease) Complete(ctx context.Context, db Querier, outcome string) error {
	return l.update(ctx, db, "inbox_complete", outcome)
}

// Fail records that the side effect certainly did not happen, so that it can be tried again.
func (l Lease) Fail(ctx context.Context, db Querier, cause error) error {
	return l.update(ctx, db, "inbox_fail", describeFailure(cause))
}

// Extend keeps the message for the given duration from now.
func (l Lease) Extend(ctx context.Context, db Querier, duration time.Duration) error {
	return l.update(ctx, db, "inbox_extend", duration)
}

func (l Lease) update(ctx context.Context, db Querier, function string, value any) error {
	query := "select postrider." + function + "($1, $2, $3, $4, source => $5)"
	return queryAtOnce(ctx, db, query, l.inbox.Consumer, l.messageID, l.Fence, value, l.inbox.Source).Scan(nil)
}

// queryAtOnce prepares and executes a query in one exchange, whatever the connection's default mode is. The exchange is
// an implicit transaction, so a pooler cannot change the server in the middle of it.
func queryAtOnce(ctx context.Context, db Querier, query string, arguments ...any) pgx.Row {
	return db.QueryRow(ctx, routing.OnPrimary(query), append([]any{pgx.QueryExecModeExec}, arguments...)...)
}
