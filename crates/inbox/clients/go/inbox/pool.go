package inbox

import (
	"cmp"
	"context"
	"crypto/tls"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"postrider/internal/routing"
)

// pool opens pgx connections as they are needed, and keeps them.
type pool struct {
	config *pgx.ConnConfig
	// How many idle connections are kept: one for each worker, and one for the search for retries.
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
	// Whether the current handler has sent anything but plain statements.
	unusual atomic.Bool
}

func newPool(settings Config, workers int) (*pool, error) {
	url := settings.DatabaseURL
	if url == "" {
		return nil, errors.New("DatabaseURL is required")
	}
	config, err := parseDatabaseURL(url, cmp.Or(settings.Logger, slog.Default()))
	if err != nil {
		return nil, fmt.Errorf("DatabaseURL is not valid: %w", err)
	}
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, 10*time.Second)
	if !strings.Contains(url, "default_query_exec_mode") {
		// Named prepared statements do not survive a transaction pooler.
		config.DefaultQueryExecMode = pgx.QueryExecModeCacheDescribe
	}
	return &pool{config: config, keep: max(workers, 1) + 1}, nil
}

func (p *pool) transact(ctx *watch, work func(pgx.Tx, session) error) error {
	c, err := p.take(ctx)
	if err != nil {
		return err
	}
	ctx.setConnection(c.conn)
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
	if err != nil && ctx.hasTimedOut() {
		p.closeIdle()
		return err // The socket is closed, and the handler may still be using the connection.
	}
	if err != nil && !isRefusal(err) {
		c.tx = nil // The handler may have closed it.
	} else if err == nil && c.conn.PgConn().TxStatus() != 'I' {
		err = c.commit(ctx)
	}
	exposed := c.exposed.Swap(false)
	if err != nil {
		// After any other error, the same address may lead to another server because of a failover.
		expected := errors.Is(err, errRollback) || isRefusal(err) || isConflict(err)
		if expected && (exposed || c.isBusy(ctx)) {
			c.close()
			return err
		}
		if !expected || c.exec(ctx, "rollback") != nil {
			c.close()
			p.closeIdle() // The idle connections have probably been lost too, and each would cost a try.
			return err
		}
	}
	ctx.setConnection(nil)
	if ctx.Err() != nil || !p.push(c) { // An interruption may have closed the socket.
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

func (p *pool) take(ctx *watch) (*pooled, error) {
	if c := p.pop(); c != nil {
		return c, nil
	}
	ctx.setConnecting(true)
	defer ctx.setConnecting(false)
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

// close closes the idle connections now, and the others when their transactions end.
func (p *pool) close() {
	p.mutex.Lock()
	p.keep = 0
	p.mutex.Unlock()
	p.closeIdle()
}

func (p *pool) closeIdle() {
	for c := p.pop(); c != nil; c = p.pop() {
		c.close()
	}
}

func (c *pooled) exec(ctx context.Context, text string, arguments ...any) error {
	_, err := c.conn.Exec(ctx, routing.OnPrimary(text), arguments...)
	return err
}

// commit checks the tag, because the server raises no error when it rolls an aborted transaction back instead.
func (c *pooled) commit(ctx context.Context) error {
	tag, err := c.conn.Exec(ctx, "commit")
	if err == nil && tag.String() != "COMMIT" {
		return errNotCommitted
	}
	return err
}

// finish proves the commit by its statement, which fails unless the transaction is intact.
func (c *pooled) finish(ctx context.Context, text string) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	// Pgpool-II would send a single text with both statements only to the primary, and leave the standby's transaction open.
	var batch pgx.Batch
	batch.Queue(text)
	batch.Queue("commit")
	// The supervisor closes the socket if need be, so pgx need not start a goroutine to watch the context.
	return c.conn.SendBatch(context.Background(), &batch).Close()
}

// fetch sends the query and its frame in one round trip. If statements precede the query, they begin the transaction.
func (c *pooled) fetch(ctx context.Context, around frame, query statement) (string, error) {
	var batch pgx.Batch
	if len(around.before) > 0 {
		batch.Queue("begin read write")
	}
	for _, text := range around.before {
		batch.Queue(routing.OnPrimary(text))
	}
	var value sql.NullString
	batch.Queue(routing.OnPrimary(query.text), query.arguments...).QueryRow(func(row pgx.Row) error { return row.Scan(&value) })
	for _, text := range around.after {
		batch.Queue(text)
	}
	if err := ctx.Err(); err != nil {
		return "", err
	}
	// If pgx watched the context, it would leak a goroutine whenever the server has terminated the session.
	socket := socketOf(c.conn)
	stop := context.AfterFunc(ctx, func() { _ = socket.Close() })
	err := c.conn.SendBatch(context.Background(), &batch).Close()
	if !stop() {
		return "", ctx.Err()
	}
	return value.String, err
}

func (c *pooled) close() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	_ = c.conn.Close(ctx) // The socket is closed even if this fails.
}

func (c *pooled) isBusy(context.Context) bool { return c.conn.PgConn().IsBusy() }

func (c *pooled) identity() any { return c }

// socketOf returns the connection beneath TLS, which can be closed without waiting for the peer.
func socketOf(conn *pgx.Conn) net.Conn {
	socket := conn.PgConn().Conn()
	if encrypted, isTLS := socket.(*tls.Conn); isTLS {
		return encrypted.NetConn()
	}
	return socket
}
