package inbox

import (
	"context"
	"sync"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// lend returns a handler's argument, and a function that makes it unusable. Otherwise a goroutine that outlives
// the handler would write outside the transaction, or in that of another message. A transaction of database/sql
// refuses such calls by itself.
func lend[T any](argument T, s session) (lent T, takeBack func()) {
	c, isPooled := s.(*pooled)
	if !isPooled {
		return argument, func() {}
	}
	l := &loan{owner: c}
	return any(lentTx{c.tx, l}).(T), func() {
		l.mutex.Lock() // This waits for a statement that is running.
		defer l.mutex.Unlock()
		l.returned = true
	}
}

type loan struct {
	owner    *pooled
	mutex    sync.RWMutex
	returned bool
}

// lentTx is a transaction or a savepoint whose methods return [pgx.ErrTxClosed] once its handler has returned.
type lentTx struct {
	pgx.Tx
	loan *loan
}

// use returns the transaction for one call, and a function that ends the call.
func (t lentTx) use() (pgx.Tx, func()) {
	t.loan.mutex.RLock()
	if t.loan.returned {
		return t.loan.owner.ended, t.loan.mutex.RUnlock
	}
	return t.Tx, t.loan.mutex.RUnlock
}

func (t lentTx) Begin(ctx context.Context) (pgx.Tx, error) {
	tx, done := t.use()
	defer done()
	savepoint, err := tx.Begin(ctx)
	if err != nil {
		return nil, err
	}
	return lentTx{savepoint, t.loan}, nil
}

func (t lentTx) Commit(ctx context.Context) error {
	tx, done := t.use()
	defer done()
	return tx.Commit(ctx)
}

func (t lentTx) Rollback(ctx context.Context) error {
	tx, done := t.use()
	defer done()
	return tx.Rollback(ctx)
}

func (t lentTx) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error) {
	tx, done := t.use()
	defer done()
	return tx.CopyFrom(ctx, table, columns, rows)
}

func (t lentTx) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	tx, done := t.use()
	defer done()
	return tx.SendBatch(ctx, batch)
}

func (t lentTx) Prepare(ctx context.Context, name, sql string) (*pgconn.StatementDescription, error) {
	tx, done := t.use()
	defer done()
	return tx.Prepare(ctx, name, sql)
}

func (t lentTx) Exec(ctx context.Context, sql string, arguments ...any) (pgconn.CommandTag, error) {
	tx, done := t.use()
	defer done()
	return tx.Exec(ctx, sql, arguments...)
}

func (t lentTx) Query(ctx context.Context, sql string, arguments ...any) (pgx.Rows, error) {
	tx, done := t.use()
	defer done()
	return tx.Query(ctx, sql, arguments...)
}

func (t lentTx) QueryRow(ctx context.Context, sql string, arguments ...any) pgx.Row {
	tx, done := t.use()
	defer done()
	return tx.QueryRow(ctx, sql, arguments...)
}

// Conn and LargeObjects return objects that cannot be made unusable, so a failure closes the connection instead.
func (t lentTx) Conn() *pgx.Conn {
	t.loan.owner.exposed.Store(true)
	return t.Tx.Conn()
}

func (t lentTx) LargeObjects() pgx.LargeObjects {
	tx, done := t.use()
	defer done()
	t.loan.owner.exposed.Store(true)
	return tx.LargeObjects()
}
