package inbox_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"postrider/inbox"
)

// With these options, a message stops at its first failure, so that no retry interferes with a test.
var storing = inbox.Options{Config: quiet, RetryFor: time.Nanosecond}

func doNothing[T any](context.Context, inbox.Delivery, T) error { return nil }

func decline[T any](context.Context, inbox.Delivery, T) error { return errors.New("declined") }

// testProcessor lets each message id have a handler of its own, which its retries also use.
type testProcessor[T any] struct {
	*inbox.ProcessorOf[T]
	handlers sync.Map
}

func (p *testProcessor[T]) handle(ctx context.Context, m inbox.Delivery, tx T) error {
	handler, _ := p.handlers.Load(m.ID)
	return handler.(inbox.HandlerOf[T])(ctx, m, tx)
}

func (p *testProcessor[T]) Process(ctx context.Context, m inbox.Delivery, handler inbox.HandlerOf[T]) (inbox.Verdict, error) {
	p.handlers.Store(m.ID, handler)
	return p.ProcessorOf.Process(ctx, m)
}

// processorIn returns a processor whose consumer is named after the test.
func processorIn[T any](t *testing.T, database inbox.Database[T], options inbox.Options) *testProcessor[T] {
	p := new(testProcessor[T])
	p.ProcessorOf = must(inbox.NewProcessorIn(inbox.New(t.Name()), database, p.handle, options))
	t.Cleanup(p.Close)
	return p
}

// processorWith is like processorIn, with the library's own connections.
func processorWith(t *testing.T, options inbox.Options) *testProcessor[pgx.Tx] {
	p := new(testProcessor[pgx.Tx])
	p.ProcessorOf = must(inbox.New(t.Name()).NewProcessorWith(p.handle, options))
	t.Cleanup(p.Close)
	return p
}

func ownProcessor(t *testing.T) *testProcessor[pgx.Tx] { return processorWith(t, storing) }

func eventually(t *testing.T, what string, reached func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !reached(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("timed out waiting for " + what)
		}
	}
}

func storedErrors(t *testing.T) string {
	return text(t, "select concat(string_agg(last_error, ', ')) from postrider.inbox_deferred where consumer = $1", t.Name())
}

func completed(t *testing.T) string {
	return text(t, "select concat(string_agg(message_id, ' ')) from postrider.inbox where consumer = $1 and status = 'completed'", t.Name())
}

func forEachSpoiler(t *testing.T, name string, check func(t *testing.T, statements []string)) {
	var table struct {
		Spoilers []struct {
			Name       string
			Statements []string
		}
	}
	equal(t, json.Unmarshal(must(os.ReadFile("../../../tests/commits.json")), &table), nil)
	equal(t, len(table.Spoilers) > 0, true)
	for _, spoiler := range table.Spoilers {
		t.Run(name+"/"+spoiler.Name, func(t *testing.T) { check(t, spoiler.Statements) })
	}
}

// rewritingTx lets a test see and replace the library's queries.
type rewritingTx struct {
	Tx      inbox.SQLTx
	rewrite func(query string) string
}

func (r rewritingTx) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	return r.Tx.ExecContext(ctx, query, args...)
}

func (r rewritingTx) QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row {
	return r.Tx.QueryRowContext(ctx, r.rewrite(query), args...)
}

func rewriting[T any](database inbox.Database[T], rewrite func(string) string) inbox.Database[T] {
	return func(ctx context.Context, work func(T, inbox.SQLTx) error) error {
		return database(ctx, func(argument T, tx inbox.SQLTx) error { return work(argument, rewritingTx{tx, rewrite}) })
	}
}

// beforeCommit calls act just before the commit of the first transaction that has used an SQL function.
func beforeCommit[T any](t *testing.T, database inbox.Database[T], function string, act func(inbox.SQLTx)) inbox.Database[T] {
	var acted atomic.Bool
	t.Cleanup(func() { equal(t, acted.Load(), true) })
	return func(ctx context.Context, work func(T, inbox.SQLTx) error) error {
		return database(ctx, func(argument T, tx inbox.SQLTx) error {
			used := false
			err := work(argument, rewritingTx{tx, func(query string) string {
				used = used || strings.Contains(query, function)
				return query
			}})
			if err == nil && used && !acted.Swap(true) {
				act(tx)
			}
			return err
		})
	}
}

func spoil(statements ...string) func(inbox.SQLTx) {
	return func(tx inbox.SQLTx) {
		for _, statement := range statements {
			_, _ = tx.ExecContext(ctx, statement)
		}
	}
}

// forEachAdapter allows a single connection, so that the library cannot ask on a second while it holds the first.
func forEachAdapter(t *testing.T, check func(*testing.T, inbox.Database[*sql.Tx])) {
	for name, adapt := range map[string]func(*sql.DB) inbox.Database[*sql.Tx]{"sql": inbox.SQL, "handwritten": plainDatabase} {
		t.Run(name, func(t *testing.T) {
			pool := openSQL(t)
			pool.SetMaxOpenConns(1)
			check(t, adapt(pool))
		})
	}
	t.Run("pgxpool", func(t *testing.T) {
		config := must(pgxpool.ParseConfig(url))
		config.MaxConns = 1
		pool := must(pgxpool.NewWithConfig(ctx, config))
		t.Cleanup(pool.Close)
		check(t, inbox.SQL(stdlib.OpenDBFromPool(pool)))
	})
}

func TestASpoiledCommitIsNoticed(t *testing.T) {
	forEachAdapter(t, checkSpoiledCommits)
	// Nothing runs between the handler and the commit on the library's own connections.
	forEachSpoiler(t, "pgx", func(t *testing.T, statements []string) {
		verdict := must(ownProcessor(t).Process(ctx, numbered("a", 1), func(ctx context.Context, _ inbox.Delivery, tx pgx.Tx) error {
			for _, statement := range statements {
				_, _ = tx.Exec(ctx, statement)
			}
			return nil
		}))
		equal(t, verdict, inbox.Deferred)
		equal(t, storedErrors(t) != "", true)
	})
}

func checkSpoiledCommits[T any](t *testing.T, database inbox.Database[T]) {
	forEachSpoiler(t, "handling", func(t *testing.T, statements []string) {
		processor := processorIn(t, beforeCommit(t, database, "inbox_claim_guarded(", spoil(statements...)), storing)
		if verdict := must(processor.Process(ctx, numbered("a", 1), doNothing)); verdict != inbox.Deferred {
			t.Fatalf("the verdict is %s, and the inbox has completed %q", verdict, completed(t))
		}
		contains(t, storedErrors(t), "instead of committing")
		equal(t, must(processor.Process(ctx, numbered("b", 1), doNothing)), inbox.Process)
		equal(t, completed(t), "b1")
	})
	forEachSpoiler(t, "deferring", func(t *testing.T, statements []string) {
		processor := processorIn(t, beforeCommit(t, database, "inbox_defer", spoil(statements...)), storing)
		equal(t, must(processor.Process(ctx, numbered("a", 1), decline)), inbox.Deferred)
		contains(t, storedErrors(t), "declined")
	})
}

func TestTheNextClaimDecidesIfTheQuestionFails(t *testing.T) {
	for spoiler, expectedRuns := range map[string]int{"select 1": 1, "rollback": 2} {
		t.Run(spoiler, func(t *testing.T) {
			database := rewriting(plainDatabase(openSQL(t)), func(query string) string {
				if strings.Contains(query, "pg_xact_status") {
					return "select $1::text::integer" // In a claim, this SQLSTATE would be blamed on the message.
				}
				return query
			})
			processor, runs := processorIn(t, beforeCommit(t, database, "inbox_claim_guarded(", spoil(spoiler)), storing), 0
			verdict := must(processor.Process(ctx, numbered("a", 1), func(context.Context, inbox.Delivery, *sql.Tx) error {
				runs++
				return nil
			}))
			equal(t, verdict, inbox.Duplicate)
			equal(t, runs, expectedRuns)
			equal(t, completed(t), "a1")
			equal(t, storedErrors(t), "")
		})
	}
}

func TestAShutdownDoesNotCancelTheQuestion(t *testing.T) {
	forEachAdapter(t, func(t *testing.T, database inbox.Database[*sql.Tx]) {
		running, stop := context.WithCancel(ctx)
		defer stop()
		processor := processorIn(t, beforeCommit(t, database, "inbox_claim_guarded(", func(inbox.SQLTx) { stop() }), storing)
		equal(t, must(processor.Process(running, numbered("a", 1), doNothing)), inbox.Process)
	})
}

func TestADatabaseWorksInTheTransactionOfATest(t *testing.T) {
	outer := must(openSQL(t).Begin())
	defer func() { equal(t, outer.Rollback(), nil) }()
	var mutex sync.Mutex // Keeps the savepoint of the search for retries apart.
	processor := processorIn(t, func(_ context.Context, work func(*sql.Tx, inbox.SQLTx) error) error {
		mutex.Lock()
		defer mutex.Unlock()
		must(outer.Exec("savepoint nested"))
		if err := work(outer, outer); err != nil {
			must(outer.Exec("rollback to nested"))
			return err
		}
		return errorOf(outer.Exec("release nested"))
	}, storing)
	defer processor.Close()
	equal(t, must(processor.Process(ctx, numbered("a", 1), doNothing)), inbox.Process)
	equal(t, must(processor.Process(ctx, numbered("b", 1), decline)), inbox.Deferred)
	equal(t, must(processor.Process(ctx, numbered("a", 1), doNothing)), inbox.Duplicate)
	equal(t, completed(t), "")
}

func TestAFaultyDatabaseCausesNoAcknowledgement(t *testing.T) {
	type work = func(*sql.Tx, inbox.SQLTx) error
	database := plainDatabase(openSQL(t))
	t.Run("it swallows an error", func(t *testing.T) {
		processor := processorIn(t, func(ctx context.Context, run work) error {
			_ = database(ctx, run)
			return nil
		}, storing)
		equal(t, must(processor.Process(ctx, numbered("a", 1), decline)), inbox.Deferred)
		contains(t, storedErrors(t), "declined")
	})
	t.Run("it skips the work", func(t *testing.T) {
		skip := func(context.Context, work) error { return nil }
		_, err := inbox.ProcessOnceIn(ctx, inbox.New(t.Name()), skip, numbered("a", 1), doNothing, storing)
		contains(t, fmt.Sprint(err), "without running its work")
	})
	t.Run("it repeats the work in one transaction", func(t *testing.T) {
		spoiled := beforeCommit(t, database, "inbox_claim_guarded(", spoil("rollback"))
		processor := processorIn(t, func(ctx context.Context, run work) error {
			return spoiled(ctx, func(argument *sql.Tx, tx inbox.SQLTx) error { return errors.Join(run(argument, tx), run(argument, tx)) })
		}, storing)
		must(processor.Process(ctx, numbered("a", 1), doNothing))
		equal(t, completed(t), "a1")
	})
	t.Run("it repeats the transaction", func(t *testing.T) {
		spoiled := beforeCommit(t, database, "inbox_claim_guarded(", spoil("rollback"))
		processor := processorIn(t, func(ctx context.Context, run work) error {
			_ = spoiled(ctx, run)
			return spoiled(ctx, run)
		}, storing)
		equal(t, must(processor.Process(ctx, numbered("a", 1), doNothing)), inbox.Process)
		equal(t, completed(t), "a1")
	})
}
