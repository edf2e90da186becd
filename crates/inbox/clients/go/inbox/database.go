package inbox

import (
	"context"
	"database/sql"
	"reflect"

	"github.com/jackc/pgx/v5"
)

// SQLTx is a transaction of database/sql: a [*sql.Tx], or the Statement.ConnPool of a GORM transaction.
type SQLTx interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Database calls work in a new transaction, and commits unless work returns an error. The first argument of work
// goes to the handler, and the library runs its SQL on the second. Several calls can be in progress at once.
// It must begin the transaction with ctx, through which the library ends a wait or discards the connection.
type Database[T any] func(ctx context.Context, work func(T, SQLTx) error) error

// SQL returns a Database whose handlers receive a [*sql.Tx].
func SQL(db *sql.DB) Database[*sql.Tx] {
	return func(ctx context.Context, work func(*sql.Tx, SQLTx) error) error {
		conn, err := db.Conn(ctx)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		// A handler can call this function with the context of a transaction that already has its session.
		if t, isWatched := ctx.Value(watchKey{}).(*watch); isWatched && t.session == nil {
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
		defer func() { _ = tx.Rollback() }() // This does nothing after a commit.
		if err := work(tx, tx); err != nil {
			return err
		}
		return tx.Commit()
	}
}

// statement is a query for one value, which may be null.
type statement struct {
	text      string
	arguments []any
}

// session runs the library's SQL in an open transaction.
type session interface {
	exec(ctx context.Context, text string, arguments ...any) error
	// fetch runs the setup statements and then the query.
	fetch(ctx context.Context, setup []statement, query statement) (string, error)
	// finish runs the transaction's last statement, and may send the commit with it.
	finish(ctx context.Context, text string) error
	// look returns the signs of life since the previous call. The watchdog calls it while the session is in use.
	// During a handler, it passes how often the contexts of the transaction have been used.
	look(handlerUses *int64) signs
	// identity is equal for sessions that would send their statements over the same connection.
	identity() any
}

// signs is what a driver shows of its connection.
type signs struct {
	waiting  waiting
	answered bool
	sent     bool
	traffic  bool // Bytes that move during a statement would be seen.
}

// transactor is a Database for either kind of driver.
type transactor[T any] interface {
	transact(t *watch, work func(T, session) error) error
}

func (d Database[T]) transact(t *watch, work func(T, session) error) error {
	return protect("the Database function", func() error {
		return d(t, func(argument T, tx SQLTx) error { return work(argument, &sqlSession{tx: tx, inner: unwrap(tx)}) })
	})
}

type sqlSession struct {
	tx     SQLTx
	inner  *sql.Tx         // Nil if tx hides it.
	probed <-chan struct{} // Closed when the latest probe has found the connection free.
	uses   int64           // Before that probe.
	used   bool            // A statement has probably begun between the last two probes.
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

// look probes the lock that database/sql holds during each call of the driver. The probe waits for that lock, and is
// then refused for the name of its argument, so it never reaches the driver.
//
// database/sql hides the answers, but uses the context of each statement. If the lock is free after such a use, the
// statement has been answered.
func (s *sqlSession) look(handlerUses *int64) signs {
	if s.inner == nil || handlerUses == nil {
		return signs{waiting: waitingUnknown}
	}
	if s.probed != nil && !isClosed(s.probed) {
		return signs{waiting: waitingYes}
	}
	answered := s.used
	s.used, s.uses = s.probed != nil && *handlerUses != s.uses, *handlerUses
	s.probed = background(func() { _, _ = s.inner.Exec("", sql.Named("?", nil)) })
	return signs{waiting: waitingNo, answered: answered}
}

func (s *sqlSession) exec(ctx context.Context, text string, arguments ...any) error {
	_, err := s.tx.ExecContext(ctx, text, arguments...)
	return err
}

func (s *sqlSession) finish(ctx context.Context, text string) error {
	return s.exec(ctx, text)
}

func (s *sqlSession) fetch(ctx context.Context, setup []statement, query statement) (string, error) {
	for _, step := range setup {
		if err := s.exec(ctx, step.text, step.arguments...); err != nil {
			return "", err
		}
	}
	var value sql.NullString
	err := s.tx.QueryRowContext(ctx, query.text, query.arguments...).Scan(&value)
	return value.String, err
}
