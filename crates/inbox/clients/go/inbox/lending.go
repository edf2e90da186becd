package inbox

import (
	"context"
	"sync"
	"time"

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
	c.unusual.Store(false)
	l := &loan{owner: c}
	l.unused.L = &l.mutex
	return any(lentTx{c.tx, l}).(T), l.takeBack
}

// How often, and after which pause, a result must be found open and unused before it is taken away. Meanwhile a
// goroutine can get from QueryRow to Scan, or from one row to the next.
const (
	busyLooks = 20
	busyPause = 10 * time.Millisecond
)

type loanStage int

const (
	loanOpen    loanStage = iota
	loanClosing           // The handler has returned. A result can still be read, but no statement can begin.
	loanEnded
)

type loan struct {
	owner  *pooled
	mutex  sync.Mutex
	stage  loanStage
	calls  int       // Those that are running. They can be nested, because pgx calls the application back.
	unused sync.Cond // Signals that the last of them has ended.
}

// enter begins a call, unless the loan is past the last stage that allows it.
func (l *loan) enter(last loanStage) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.stage > last {
		return false
	}
	l.calls++
	return true
}

func (l *loan) leave() {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.calls--; l.calls == 0 {
		l.unused.Signal()
	}
}

// takeBack waits for a statement that is running, and ends the loan. A result that nobody reads stays open.
func (l *loan) takeBack() {
	for look := 1; !l.tryToEnd(look == busyLooks); look++ {
		time.Sleep(busyPause)
	}
}

func (l *loan) tryToEnd(evenIfBusy bool) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.stage = loanClosing
	for l.calls > 0 {
		l.unused.Wait()
	}
	if evenIfBusy || !l.owner.conn.PgConn().IsBusy() {
		l.stage = loanEnded
	}
	return l.stage == loanEnded
}

// lentTx is a transaction or a savepoint whose methods return [pgx.ErrTxClosed] once its handler has returned.
type lentTx struct {
	pgx.Tx
	loan *loan
}

// use returns the transaction for one call that sends these statements, and a function that ends the call.
func (t lentTx) use(statements ...string) (pgx.Tx, func()) {
	if !t.loan.enter(loanOpen) {
		return t.loan.owner.ended, func() {}
	}
	for _, text := range statements {
		t.loan.owner.note(text)
	}
	return t.Tx, t.loan.leave
}

func (t lentTx) Begin(ctx context.Context) (pgx.Tx, error) {
	tx, done := t.use("savepoint")
	defer done()
	savepoint, err := tx.Begin(ctx)
	if err != nil {
		return nil, err
	}
	return lentTx{savepoint, t.loan}, nil
}

func (t lentTx) Commit(ctx context.Context) error {
	tx, done := t.use("commit")
	defer done()
	return tx.Commit(ctx)
}

func (t lentTx) Rollback(ctx context.Context) error {
	tx, done := t.use("rollback")
	defer done()
	return tx.Rollback(ctx)
}

func (t lentTx) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error) {
	tx, done := t.use()
	defer done()
	return tx.CopyFrom(ctx, table, columns, rows)
}

func (t lentTx) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	var statements []string
	for _, query := range batch.QueuedQueries {
		statements = append(statements, query.SQL)
	}
	tx, done := t.use(statements...)
	defer done()
	return lentBatch{tx.SendBatch(ctx, batch), t.loan}
}

func (t lentTx) Prepare(ctx context.Context, name, sql string) (*pgconn.StatementDescription, error) {
	tx, done := t.use("prepare")
	defer done()
	return tx.Prepare(ctx, name, sql)
}

func (t lentTx) Exec(ctx context.Context, sql string, arguments ...any) (pgconn.CommandTag, error) {
	tx, done := t.use(sql)
	defer done()
	return tx.Exec(ctx, sql, arguments...)
}

func (t lentTx) Query(ctx context.Context, sql string, arguments ...any) (pgx.Rows, error) {
	tx, done := t.use(sql)
	defer done()
	rows, err := tx.Query(ctx, sql, arguments...)
	return lentRows{rows, t.loan}, err
}

func (t lentTx) QueryRow(ctx context.Context, sql string, arguments ...any) pgx.Row {
	tx, done := t.use(sql)
	defer done()
	return lentRow{tx.QueryRow(ctx, sql, arguments...), t.loan}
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
