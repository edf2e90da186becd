package inbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// Handler writes through the given transaction, and neither commits nor rolls back.
type Handler func(ctx context.Context, m Message, tx pgx.Tx) error

// RejectedError reports a message that was not handled. Park or dead-letter it instead of acknowledging it.
type RejectedError struct {
	// Reason is "exhausted", "poison", "mismatch" or "early".
	Reason        string
	Attempts      int
	FirstFailedAt time.Time
	Err           error
}

func (e *RejectedError) Error() string { return e.Reason + ": " + describe(e.Err) }
func (e *RejectedError) Unwrap() error { return e.Err }

// Processor runs handlers in inbox transactions, one at a time, on its own connection. It is safe for
// concurrent use.
type Processor struct {
	inbox    Inbox
	config   Config
	database *pgx.ConnConfig

	mutex sync.Mutex
	conn  *pgx.Conn
	// The handlers' view of conn. pgx needs a round trip to create one, so it serves many transactions, which
	// the processor begins and ends in SQL.
	tx pgx.Tx
}

// NewProcessor validates the configuration. The processor connects on first use.
func (i Inbox) NewProcessor(config Config) (*Processor, error) {
	// The database would raise the same error as for a bad message id, and every message would be parked.
	if i.Consumer == "" || max(len(i.Consumer), len(i.Source)) > 255 {
		return nil, errors.New("the consumer name must have 1 to 255 bytes, and the source at most 255")
	}
	if config.DatabaseURL == "" || config.Attempts < 0 {
		return nil, errors.New("DatabaseURL is required, and Attempts must not be negative")
	}
	database, err := pgx.ParseConfig(config.DatabaseURL)
	if err != nil {
		return nil, err
	}
	database.ConnectTimeout = cmp.Or(database.ConnectTimeout, 10*time.Second)
	if !strings.Contains(config.DatabaseURL, "default_query_exec_mode") {
		// Named prepared statements do not survive a transaction pooler.
		database.DefaultQueryExecMode = pgx.QueryExecModeCacheDescribe
	}
	return &Processor{inbox: i, config: config.withDefaults(), database: database}, nil
}

// Process returns no error when the message may be acknowledged. Otherwise the error is a [*RejectedError]
// or that of ctx. It waits for as long as the database is unusable, because a requeue would use up a delivery.
func (p *Processor) Process(ctx context.Context, m Message, handler Handler) (Verdict, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	database := outage{what: "cannot use the database", logger: p.config.Logger}
	var earlySince time.Time
	for ctx.Err() == nil {
		verdict, err := p.attempt(ctx, m, handler)
		var failure *RejectedError
		switch {
		case err == nil:
			return verdict, nil
		case errors.As(err, &failure):
			if failure.Reason == "poison" || failure.Attempts >= p.config.Attempts {
				return "", failure
			}
			p.config.Logger.Warn(fmt.Sprintf("%s: failure %d: %s", m.ID, failure.Attempts, describe(failure.Err)))
			backoff(ctx, failure.Attempts, 30*time.Second)
		case errors.Is(err, ErrEarly):
			earlySince = cmp.Or(earlySince, time.Now())
			if time.Since(earlySince) >= p.config.EarlyWait {
				return "", &RejectedError{"early", 0, earlySince, err}
			}
			backoff(ctx, 1, time.Second)
		case errors.Is(err, ErrMismatch):
			return "", &RejectedError{"mismatch", 0, time.Now(), err}
		case isUnclaimable(err):
			return "", &RejectedError{"poison", 1, time.Now(), err}
		default:
			p.disconnect() // After a failover, the same address may lead to another server.
			database.waitAfter(ctx, err)
		}
	}
	return "", ctx.Err()
}

// Check returns an error unless the database accepts a claim. The trial claim is rolled back.
func (p *Processor) Check(ctx context.Context) error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	_, err := p.inbox.claim(Message{ID: rand.Text()}, p.inNewTransaction(ctx))
	if err = errors.Join(err, p.rollback(ctx)); err != nil {
		p.disconnect()
	}
	return err
}

// Close waits for a running call and closes the connection.
func (p *Processor) Close() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.disconnect()
}

// attempt reports a handler failure as a *RejectedError. Process decides whether it is the last one.
func (p *Processor) attempt(ctx context.Context, m Message, handler Handler) (Verdict, error) {
	verdict, err := p.inbox.claim(m, p.inNewTransaction(ctx))
	if verdict != Process {
		return verdict, errors.Join(err, p.rollback(ctx))
	}
	if err = handleAndCommit(ctx, m, handler, p.tx); err == nil {
		return verdict, nil
	}
	// pgx also closes the connection when the handler's own deadline passes, which is not an outage.
	if p.conn.IsClosed() && !errors.Is(err, context.DeadlineExceeded) {
		return "", fmt.Errorf("the connection was lost: %v", err)
	}
	p.tx = nil          // The handler may have closed it.
	_ = p.rollback(ctx) // If this fails, the failure is recorded on a new connection.
	return p.recordFailure(ctx, m, err)
}

func handleAndCommit(ctx context.Context, m Message, handler Handler, tx pgx.Tx) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("the handler panicked: %v", value)
		}
	}()
	if err := handler(ctx, m, tx); err != nil {
		return err
	}
	if tx.Conn().PgConn().TxStatus() != 'T' {
		return errors.New("the handler ignored an SQL error or ended the transaction")
	}
	_, err = tx.Exec(ctx, "commit")
	return err
}

func (p *Processor) recordFailure(ctx context.Context, m Message, cause error) (Verdict, error) {
	const query = "select attempts, first_failed_at from postrider.inbox_record_failure($1, $2, $3, $4)"
	var attempts *int
	var since *time.Time
	arguments := []any{p.inbox.Consumer, m.ID, describe(cause), p.inbox.Source}
	if err := p.inNewTransaction(ctx)(query, arguments, &attempts, &since); err != nil {
		return "", errors.Join(err, p.rollback(ctx))
	}
	switch _, err := p.conn.Exec(ctx, "commit"); {
	case err != nil:
		return "", err
	case attempts == nil: // Another copy was completed in the meantime.
		return Duplicate, nil
	case errors.Is(cause, ErrPoison):
		return "", &RejectedError{"poison", *attempts, *since, cause}
	}
	return "", &RejectedError{"exhausted", *attempts, *since, cause}
}

// inNewTransaction sends BEGIN and the query in one round trip. It overrides the role's defaults with SET LOCAL,
// which also works through a transaction pooler.
func (p *Processor) inNewTransaction(ctx context.Context) fetchRow {
	return func(query string, arguments []any, columns ...any) error {
		if err := p.connect(ctx); err != nil {
			return err
		}
		timeout := min(p.config.StatementTimeout.Milliseconds(), math.MaxInt32)
		var batch pgx.Batch
		batch.Queue("begin isolation level read committed read write")
		batch.Queue(fmt.Sprint("set local statement_timeout = ", timeout))
		batch.Queue("set local lock_timeout = 0")
		batch.Queue("set local idle_in_transaction_session_timeout = 0")
		batch.Queue(query, arguments...).QueryRow(func(row pgx.Row) error { return row.Scan(columns...) })
		return p.conn.SendBatch(ctx, &batch).Close()
	}
}

// rollback ends the open transaction, if there is one.
func (p *Processor) rollback(ctx context.Context) (err error) {
	if p.conn != nil && p.conn.PgConn().TxStatus() != 'I' {
		if _, err = p.conn.Exec(ctx, "rollback"); err != nil {
			p.disconnect() // The next message must not commit what this one has left behind.
		}
	}
	return err
}

func (p *Processor) connect(ctx context.Context) (err error) {
	if p.conn == nil || p.conn.IsClosed() {
		p.tx = nil
		if p.conn, err = pgx.ConnectConfig(ctx, p.database); err != nil {
			// Not wrapped, so that the SQLSTATE of a refused login is never blamed on the message.
			return errors.New(err.Error())
		}
	}
	if p.tx == nil {
		p.tx, err = p.conn.BeginTx(ctx, pgx.TxOptions{BeginQuery: "begin; commit"})
	}
	return err
}

func (p *Processor) disconnect() {
	if p.conn != nil {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_ = p.conn.Close(ctx) // The socket is closed even if this fails.
		p.conn = nil
	}
}

// isUnclaimable recognises errors about the message's own id or sequence number, where waiting does not help.
func isUnclaimable(err error) bool {
	var refusal *pgconn.PgError
	if errors.As(err, &refusal) {
		return refusal.Code == "PR004" || refusal.Code == "PR005" || strings.HasPrefix(refusal.Code, "22")
	}
	return errors.Is(err, ErrPoison)
}
