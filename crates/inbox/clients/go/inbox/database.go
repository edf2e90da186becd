package inbox

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
)

// SQLTx is a transaction of database/sql: a [*sql.Tx], or the Statement.ConnPool of a GORM transaction.
type SQLTx interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Database calls work in a new transaction, and commits unless work returns an error. The first argument of work
// goes to the handler, and the library runs its SQL on the second. Several calls can be in progress at once.
type Database[T any] func(ctx context.Context, work func(T, SQLTx) error) error

// SQL returns a Database whose handlers receive a [*sql.Tx].
func SQL(db *sql.DB) Database[*sql.Tx] {
	return func(ctx context.Context, work func(*sql.Tx, SQLTx) error) error {
		tx, err := db.BeginTx(ctx, nil)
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
	fetch(ctx context.Context, setup []string, query statement) (string, error)
	// finish runs the transaction's last statement, and may send the commit with it.
	finish(ctx context.Context, text string) error
}

// transactor is a Database for either kind of driver.
type transactor[T any] func(ctx context.Context, work func(T, session) error) error

func (d Database[T]) transact(ctx context.Context, work func(T, session) error) error {
	return d(ctx, func(argument T, tx SQLTx) error { return work(argument, sqlSession{tx}) })
}

type sqlSession struct{ tx SQLTx }

func (s sqlSession) exec(ctx context.Context, text string, arguments ...any) error {
	_, err := s.tx.ExecContext(ctx, text, arguments...)
	return err
}

func (s sqlSession) finish(ctx context.Context, text string) error {
	return s.exec(ctx, text)
}

func (s sqlSession) fetch(ctx context.Context, setup []string, query statement) (string, error) {
	for _, text := range setup {
		if err := s.exec(ctx, text); err != nil {
			return "", err
		}
	}
	var value sql.NullString
	err := s.tx.QueryRowContext(ctx, query.text, query.arguments...).Scan(&value)
	return value.String, err
}

// pool opens pgx connections as they are needed, and keeps them.
type pool struct {
	config *pgx.ConnConfig
	// How many idle connections are kept: one for each worker, and one for heartbeats and the search for retries.
	keep  int
	mutex sync.Mutex
	idle  []*pooled
}

type pooled struct {
	conn *pgx.Conn
	// The handlers' view of conn. pgx needs a round trip to create one, so it serves many transactions, which
	// begin and end in SQL.
	tx pgx.Tx
	// A transaction that has ended, and so refuses every call.
	ended pgx.Tx
	// Whether a handler has taken conn out of tx, so that a goroutine could still use it.
	exposed atomic.Bool
}

func newPool(url string, workers int) (*pool, error) {
	if url == "" {
		return nil, errors.New("DatabaseURL is required")
	}
	config, err := pgx.ParseConfig(url)
	if err != nil {
		return nil, err
	}
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, 10*time.Second)
	if !strings.Contains(url, "default_query_exec_mode") {
		// Named prepared statements do not survive a transaction pooler.
		config.DefaultQueryExecMode = pgx.QueryExecModeCacheDescribe
	}
	return &pool{config: config, keep: max(workers, 1) + 1}, nil
}

func (p *pool) transact(ctx context.Context, work func(pgx.Tx, session) error) error {
	c, err := p.take(ctx)
	if err != nil {
		return err
	}
	if c.ended == nil {
		if c.ended, err = c.conn.Begin(ctx); err == nil {
			err = c.ended.Rollback(ctx)
		}
	}
	if c.tx == nil && err == nil {
		c.tx, err = c.conn.BeginTx(ctx, pgx.TxOptions{BeginQuery: "begin; commit"})
	}
	if err == nil {
		err = work(c.tx, c)
	}
	if err != nil {
		c.tx = nil // The handler may have closed it.
	} else if c.conn.PgConn().TxStatus() != 'I' {
		err = c.exec(ctx, "commit")
	}
	exposed := c.exposed.Swap(false)
	if err != nil {
		// After any other error, the same address may lead to another server because of a failover.
		expected := errors.Is(err, errRollback) || isRefusal(err) || isConflict(err)
		if expected && exposed {
			c.close()
			return err
		}
		if !expected || c.exec(ctx, "rollback") != nil {
			c.close()
			p.close() // The idle connections have probably been lost too, and each would cost a try.
			return err
		}
	}
	if !p.push(c) {
		c.close()
	}
	return err
}

func (p *pool) push(c *pooled) (kept bool) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if kept = len(p.idle) < p.keep; kept {
		p.idle = append(p.idle, c)
	}
	return kept
}

func (p *pool) take(ctx context.Context) (*pooled, error) {
	if c := p.pop(); c != nil {
		return c, nil
	}
	conn, err := pgx.ConnectConfig(ctx, p.config)
	if err != nil {
		// Not wrapped, so that the SQLSTATE of a refused login is never blamed on the message.
		return nil, errors.New(err.Error())
	}
	return &pooled{conn: conn}, nil
}

func (p *pool) pop() (c *pooled) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if last := len(p.idle) - 1; last >= 0 {
		c, p.idle = p.idle[last], p.idle[:last]
	}
	return c
}

func (p *pool) close() {
	for c := p.pop(); c != nil; c = p.pop() {
		c.close()
	}
}

func (c *pooled) exec(ctx context.Context, text string, arguments ...any) error {
	_, err := c.conn.Exec(ctx, text, arguments...)
	return err
}

func (c *pooled) finish(ctx context.Context, text string) error {
	return c.exec(ctx, text+"; commit")
}

// fetch sends the query in one round trip. If there is a setup, that includes BEGIN and the setup.
func (c *pooled) fetch(ctx context.Context, setup []string, query statement) (string, error) {
	var batch pgx.Batch
	if len(setup) > 0 {
		batch.Queue("begin")
	}
	for _, text := range setup {
		batch.Queue(text)
	}
	var value sql.NullString
	batch.Queue(query.text, query.arguments...).QueryRow(func(row pgx.Row) error { return row.Scan(&value) })
	err := c.conn.SendBatch(ctx, &batch).Close()
	return value.String, err
}

func (c *pooled) close() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	_ = c.conn.Close(ctx) // The socket is closed even if this fails.
}

// sqlstate returns the code of a PostgreSQL error from any driver, or an empty string.
func sqlstate(err error) string {
	var reported interface{ SQLState() string }
	if errors.As(err, &reported) {
		return reported.SQLState()
	}
	return ""
}

// isConflict reports whether PostgreSQL aborted the transaction for a serialization failure or a deadlock.
func isConflict(err error) bool {
	code := sqlstate(err)
	return code == "40001" || code == "40P01"
}
