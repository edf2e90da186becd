package inbox_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"go.opentelemetry.io/otel/trace"

	"postrider/inbox"
)

type ownCause struct{}

func (ownCause) Error() string   { return "again" }
func (e ownCause) Unwrap() error { return e }

type brokenWriter struct{}

func (brokenWriter) Write([]byte) (int, error) { panic("the log is broken") }

func TestNoFailureOfTheApplicationEscapes(t *testing.T) {
	for name, misbehave := range map[string]func() error{
		"panic":       func() error { panic(context.Canceled) },
		"nil panic":   func() error { panic(nil) },
		"Goexit":      func() error { runtime.Goexit(); return nil },
		"nil pointer": func() error { return fmt.Errorf("charge: %w", (*pgconn.PgError)(nil)) },
		"own cause":   func() error { return ownCause{} },
		"cancelled":   func() error { return errors.Join(context.Canceled, sql.ErrTxDone) },
		"standby":     func() error { return &pgconn.PgError{Code: "25006"} },
	} {
		t.Run(name, func(t *testing.T) {
			var outcome string
			options := inbox.Options{RetryFor: time.Nanosecond, OnOutcome: func(_ inbox.Delivery, reported string, _ time.Duration) {
				outcome = reported
				_ = misbehave()
			}}
			options.Logger = slog.New(slog.NewTextHandler(brokenWriter{}, nil))
			working, called := inbox.SQL(openSQL(t)), new(atomic.Bool)
			database := func(ctx context.Context, work func(*sql.Tx, inbox.SQLTx) error) error {
				if !called.Swap(true) {
					return misbehave()
				}
				return working(ctx, work)
			}
			processor := processorIn(t, database, options)
			must(processor.Process(ctx, numbered("a", 1), func(context.Context, inbox.Delivery, *sql.Tx) error { return misbehave() }))
			equal(t, outcome, "stopped")
		})
	}
}

type recordingTx struct {
	*sql.Tx
	record func(context.Context, string)
}

func (r recordingTx) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	r.record(ctx, query)
	return r.Tx.ExecContext(ctx, query, args...)
}

func (r recordingTx) QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row {
	r.record(ctx, query)
	return r.Tx.QueryRowContext(ctx, query, args...)
}

// recording collects the statements that an instrumented driver would report with OpenTelemetry's default sampler.
func recording(pool *sql.DB, statements *[]string) inbox.Database[*sql.Tx] {
	var mutex sync.Mutex
	record := func(ctx context.Context, query string) {
		mutex.Lock()
		defer mutex.Unlock()
		if parent := trace.SpanContextFromContext(ctx); !parent.IsValid() || parent.IsSampled() {
			*statements = append(*statements, query)
		}
	}
	return func(ctx context.Context, work func(*sql.Tx, inbox.SQLTx) error) error {
		record(ctx, "begin")
		return plainDatabase(pool)(ctx, func(tx *sql.Tx, _ inbox.SQLTx) error { return work(tx, recordingTx{tx, record}) })
	}
}

func TestInstrumentationSeesNeitherIdlePollsNorPayloads(t *testing.T) {
	var statements []string
	var runs atomic.Int32
	processor := processorIn(t, recording(openSQL(t), &statements), inbox.Options{Config: quiet})
	m := numbered("s3cret", 1)
	m.Body = []byte("s3cret")
	must(processor.Process(ctx, m, func(context.Context, inbox.Delivery, *sql.Tx) error {
		runs.Add(1)
		return errors.New("s3cret")
	}))
	eventually(t, "a retry", func() bool { return runs.Load() > 1 })
	processor.Close()
	all := strings.Join(statements, "\n")
	contains(t, all, "inbox_defer", "inbox_settle")
	equal(t, strings.Contains(all, "inbox_take"), false)
	equal(t, strings.Contains(all, "s3cret") || strings.Contains(all, fmt.Sprintf("%x", m.Body)), false)
}

func TestASharedTransactionIsRefused(t *testing.T) {
	shared := must(openSQL(t).Begin())
	defer func() { equal(t, shared.Rollback(), nil) }()
	database := func(_ context.Context, work func(*sql.Tx, inbox.SQLTx) error) error { return work(shared, shared) }
	var health inbox.Health
	processor := processorIn(t, database, inbox.Options{Config: quiet, Health: &health})
	defer processor.Close()
	must(processor.Process(ctx, numbered("a", 1), func(context.Context, inbox.Delivery, *sql.Tx) error {
		for end := time.Now().Add(30 * time.Second); health.Status().Ready && time.Now().Before(end); {
			time.Sleep(20 * time.Millisecond)
		}
		contains(t, health.Status().Detail, "one transaction to two calls")
		return nil
	}))
}

func TestAHandlersContextOutlastsItsTransaction(t *testing.T) {
	processor := ownProcessor(t)
	running, stop := context.WithCancel(ctx)
	var kept context.Context
	must(processor.Process(running, numbered("a", 1), func(ctx context.Context, _ inbox.Delivery, _ pgx.Tx) error {
		kept = ctx
		return nil
	}))
	equal(t, kept.Err(), nil)
	done := kept.Done()
	stop()
	select {
	case <-done:
	case <-time.After(time.Minute):
		t.Error("a waiting task is not woken")
	}
	equal(t, kept.Err(), context.Canceled)
}

func TestStrandedMessagesAreReportedOnce(t *testing.T) {
	before := ownProcessor(t)
	must(before.Process(ctx, numbered("a", 1), fail))
	var log strings.Builder
	config := inbox.Config{DatabaseURL: url, Queue: "new", Logger: slog.New(slog.NewTextHandler(&log, nil))}
	after := processorWith(t, inbox.Options{Config: config})
	must(after.Process(ctx, numbered("b", 1), succeed))
	equal(t, after.Check(ctx), nil)
	after.Close()
	contains(t, log.String(), "deferred")
	equal(t, strings.Count(log.String(), "WARN"), 1)
}
