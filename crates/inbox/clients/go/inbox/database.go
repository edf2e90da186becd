package inbox

import (
	"context"
	"database/sql"
	"errors"
	"reflect"
	"strings"

	"github.com/jackc/pgx/v5"

	"postrider/internal/routing"
)

var errNoWork = errors.New("the Database function has returned nil without running its work: it must call work in each transaction")

// SQLTx is a transaction of database/sql: a [*sql.Tx], or the Statement.ConnPool of a GORM transaction.
type SQLTx interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Database calls work in a new transaction, and commits unless work returns an error. The first argument of work
// goes to the handler, and the library runs its SQL on the second. Several calls can be in progress at once.
// It must begin the transaction with ctx, through which the library ends a wait or discards the connection.
//
// The library also calls it for its own transactions. In one of those, it asks PostgreSQL whether a handler's
// transaction was committed.
type Database[T any] func(ctx context.Context, work func(T, SQLTx) error) error

// SQL returns a Database whose handlers receive a [*sql.Tx].
func SQL(db *sql.DB) Database[*sql.Tx] {
	return func(ctx context.Context, work func(*sql.Tx, SQLTx) error) error {
		conn, err := db.Conn(ctx)
		if err != nil {
			return err
		}
		isStuck := false // After a driver's panic in Rollback, conn.Close would wait for the transaction for ever.
		defer func() {
			if !isStuck {
				_ = conn.Close()
			}
		}()
		t, isWatched := ctx.Value(watchKey{}).(*watch)
		// A handler can call this function with the context of a transaction that already has its session.
		if isWatched && t.session == nil {
			defer t.setConnection(nil)
			_ = conn.Raw(func(raw any) error {
				if driver, isPgx := raw.(interface{ Conn() *pgx.Conn }); isPgx {
					t.setConnection(driver.Conn())
				}
				return nil
			})
		}
		tx, err := conn.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer func() {
			if isStuck = !rollBack(tx); isStuck && isWatched && t.runsIn(tx) {
				t.update(t.disconnect)
			}
		}()
		if err := work(tx, tx); err != nil {
			return err
		}
		if err := tx.Commit(); err != nil || !isWatched || !t.runsIn(tx) {
			return err
		}
		t.update(t.restartWait)
		return t.proof.confirm(func(question statement) (string, error) { return askOn(ctx, conn, question) })
	}
}

// rollBack does nothing after a commit. It returns false if the driver has panicked.
func rollBack(tx *sql.Tx) (returned bool) {
	defer func() { _ = recover() }()
	_ = tx.Rollback()
	return true
}

// askOn asks about a commit on the connection that has sent it.
func askOn(ctx context.Context, conn *sql.Conn, question statement) (string, error) {
	var answer sql.NullString
	err := routing.ScanInTransaction(ctx, conn, &answer, question.text, question.arguments...)
	return answer.String, err
}

// statement is a query for one value, which may be null.
type statement struct {
	text      string
	arguments []any
}

// frame has the statements that surround the first query of a transaction. They have no arguments.
type frame struct {
	before, after []string
}

// session runs the library's SQL in an open transaction.
type session interface {
	exec(ctx context.Context, text string, arguments ...any) error
	// fetch runs the query between the statements of the frame.
	fetch(ctx context.Context, around frame, query statement) (string, error)
	// finish runs the transaction's last statement, and may send the commit with it.
	finish(ctx context.Context, text string) error
	// isBusy reports whether a result or a COPY is still open. Call it only after a statement has failed.
	isBusy(ctx context.Context) bool
	// hasRunOnlyPlainStatements reports whether the last handler is known to have left the transaction as it found it.
	hasRunOnlyPlainStatements() bool
	// identity is equal for sessions that would send their statements over the same connection.
	identity() any
}

// transactor is a Database for either kind of driver. It returns nil only if the last call of work has.
type transactor[T any] interface {
	transact(t *watch, work func(T, session) error) error
}

func (d Database[T]) transact(t *watch, work func(T, session) error) error {
	workErr, timedOut := errNoWork, make(chan struct{})
	run := func(argument T, tx SQLTx) error {
		if isClosed(timedOut) {
			return errRollback // The function repeats its transaction, but nobody waits for that any more.
		}
		workErr = errNoWork // The function may recover from a panic.
		if workErr = work(argument, &sqlSession{tx: tx, inner: unwrap(tx)}); t.hasTimedOut() {
			close(timedOut)
		}
		return workErr
	}
	var err error
	select {
	case err = <-startProtected("the Database function", func() error { return d(t, run) }, func(error) {}):
	case <-timedOut: // The rollback can wait for a statement of the handler that has another context.
		return errRollback
	}
	if err != nil && !errors.Is(err, pgx.ErrTxCommitRollback) {
		return err
	}
	if err != nil && workErr == nil {
		return errNotCommitted
	}
	return workErr // The function may have swallowed an error.
}

type sqlSession struct {
	tx    SQLTx
	inner *sql.Tx // Nil if tx hides it.
}

// unwrap finds the transaction inside a wrapper that embeds it, such as GORM's for prepared statements.
func unwrap(tx any) *sql.Tx {
	if inner, found := tx.(*sql.Tx); found {
		return inner
	}
	if wrapper := reflect.Indirect(reflect.ValueOf(tx)); wrapper.Kind() == reflect.Struct {
		if field := wrapper.FieldByName("Tx"); field.IsValid() {
			return unwrap(field.Interface())
		}
	}
	return nil
}

func (s *sqlSession) identity() any {
	if s.inner == nil {
		return s
	}
	return s.inner
}

func (*sqlSession) hasRunOnlyPlainStatements() bool { return false }

// isBusy recognizes only pgx. That driver reports a busy connection like a broken one, except when it is asked to
// prepare a statement. It sends nothing in either case, and does not export the error.
func (s *sqlSession) isBusy(ctx context.Context) bool {
	if s.inner == nil {
		return false
	}
	prepared, err := s.inner.PrepareContext(ctx, "select 'postrider'")
	if err == nil {
		_ = prepared.Close()
		return false
	}
	return strings.Contains(err.Error(), "conn busy")
}

func (s *sqlSession) exec(ctx context.Context, text string, arguments ...any) error {
	_, err := s.tx.ExecContext(ctx, routing.OnPrimary(text), arguments...)
	return err
}

func (s *sqlSession) finish(ctx context.Context, text string) error {
	return s.exec(ctx, text)
}

func (s *sqlSession) fetch(ctx context.Context, around frame, query statement) (string, error) {
	if err := s.execAll(ctx, around.before); err != nil {
		return "", err
	}
	var value sql.NullString
	if err := s.tx.QueryRowContext(ctx, routing.OnPrimary(query.text), query.arguments...).Scan(&value); err != nil {
		return "", err
	}
	return value.String, s.execAll(ctx, around.after)
}

func (s *sqlSession) execAll(ctx context.Context, statements []string) error {
	for _, text := range statements {
		if err := s.exec(ctx, text); err != nil {
			return err
		}
	}
	return nil
}
