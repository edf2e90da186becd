package inbox

import (
	"context"
	"database/sql"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
)

func TestWhichStatementsArePlain(t *testing.T) {
	for text, want := range map[string]bool{
		"select 1": true, "\n\tINSERT\ninto report values (1)": true, "with one as (select 1) table one": true,
		"select 1; rollback": false, "savepoint one": false, "/* select */ rollback": false, "select_by_name": false, "": false,
	} {
		if isPlain(text) != want {
			t.Errorf("%q should give %t", text, want)
		}
	}
}

// Each way to send a statement must lead to the check, or the second handler would run in a transaction without a claim.
func TestNoHandlerFollowsOneThatHasReplacedTheTransaction(t *testing.T) {
	const replace = "rollback and chain"
	for name, send := range map[string]func(context.Context, pgx.Tx){
		"Exec":         func(ctx context.Context, tx pgx.Tx) { _, _ = tx.Exec(ctx, replace) },
		"two commands": func(ctx context.Context, tx pgx.Tx) { _, _ = tx.Exec(ctx, "select 1; "+replace) },
		"QueryRow":     func(ctx context.Context, tx pgx.Tx) { _ = tx.QueryRow(ctx, replace).Scan() },
		"Conn":         func(ctx context.Context, tx pgx.Tx) { _, _ = tx.Conn().Exec(ctx, replace) },
		"Query": func(ctx context.Context, tx pgx.Tx) {
			rows, _ := tx.Query(ctx, replace)
			rows.Close()
		},
		"SendBatch": func(ctx context.Context, tx pgx.Tx) {
			_ = tx.SendBatch(ctx, &pgx.Batch{QueuedQueries: []*pgx.QueuedQuery{{SQL: "select 1"}, {SQL: replace}}}).Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			calls := 0
			results := testRunner(t, testPool(t)).attempt.run(t.Context(), testJobs(2), func(ctx context.Context, _ Delivery, tx pgx.Tx) error {
				calls++
				send(ctx, tx)
				return nil
			})
			if calls != 1 || len(results) != 1 || results[0].result.kind != kindPoison {
				t.Errorf("got %+v after %d calls", results, calls)
			}
		})
	}
}

func TestAShutdownRollsTheBatchBack(t *testing.T) {
	r, calls := testRunner(t, testPool(t)), 0
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	handler := func(context.Context, Delivery, pgx.Tx) error {
		if calls++; calls == 2 {
			stop()
		}
		return nil
	}
	if results := r.attempt.run(ctx, testJobs(3), handler); len(results) > 0 || calls != 2 {
		t.Fatalf("got %+v after %d calls", results, calls)
	}
	// This waits until the server has ended the transaction.
	r.attempt.run(t.Context(), testJobs(1), handler)
	if r.attempt.run(t.Context(), testJobs(3), handler); calls != 5 {
		t.Errorf("got %d calls", calls)
	}
}

func TestEachHandlerOfABatchHasItsOwnTimeLimit(t *testing.T) {
	t.Parallel()
	r, err := newRunner(New(t.Name()), testPool(t), Options{HandlerTimeout: 2 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	// Together, the handlers are silent for longer than the server allows.
	results := r.attempt.run(t.Context(), testJobs(20), func(context.Context, Delivery, pgx.Tx) error {
		time.Sleep(210 * time.Millisecond)
		return nil
	})
	if len(results) != 20 {
		t.Errorf("got %+v", results)
	}
}

func TestAFailureOfTheLastStatementSplitsABatch(t *testing.T) {
	r, jobs := testRunner(t, testPool(t)), testJobs(3)
	results := r.attempt.run(t.Context(), jobs, func(ctx context.Context, m Delivery, tx pgx.Tx) (err error) {
		if m.ID == "1" {
			_, err = tx.Exec(ctx, "do $$ begin execute 'close postrider_guard'; end $$")
		}
		return err
	})
	if len(results) > 0 || slices.ContainsFunc(jobs, func(j *job) bool { return !j.tried }) {
		t.Errorf("all jobs should be handled singly, and the results are %+v", results)
	}
}

func TestTheWaitForATurnOutlastsTheSessionsStatementTimeout(t *testing.T) {
	config := testPool(t).config
	config.RuntimeParams["statement_timeout"] = "200ms"
	db := stdlib.OpenDB(*config)
	defer func() { _ = db.Close() }()
	r, started, jobs := testRunner(t, SQL(db)), make(chan struct{}), testJobs(4)
	r.attempt.split(&pgconn.PgError{Code: "40P01"})
	first := background(func() {
		defer closeOnce(started)
		r.attempt.run(t.Context(), jobs[:2], func(context.Context, Delivery, *sql.Tx) error {
			closeOnce(started)
			time.Sleep(250 * time.Millisecond)
			return nil
		})
	})
	<-started
	results := r.attempt.run(t.Context(), jobs[2:], func(context.Context, Delivery, *sql.Tx) error { return nil })
	if <-first; len(results) != 2 {
		t.Errorf("got %+v", results)
	}
}
