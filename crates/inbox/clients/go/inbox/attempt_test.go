package inbox

import (
	"context"
	"database/sql"
	"errors"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
)

func testRunner[T any](t *testing.T, database transactor[T]) *runner[T] {
	r, err := newRunner(New(t.Name()), database, Options{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func testPool(t *testing.T) *pool {
	p, err := newPool(Config{DatabaseURL: os.Getenv("DATABASE_URL")}, 1)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.close)
	return p
}

func testDatabase(t *testing.T) Database[*sql.Tx] {
	db := stdlib.OpenDB(*testPool(t).config)
	t.Cleanup(func() { _ = db.Close() })
	return SQL(db)
}

// testJobs returns jobs whose ids count from 1.
func testJobs(count int) (jobs []*job) {
	for i := range count {
		jobs = append(jobs, &job{message: Delivery{Message: Message{ID: strconv.Itoa(i + 1)}}})
	}
	return jobs
}

func TestWhichFailuresOfABatchCount(t *testing.T) {
	failures := map[string]error{"ordinary": errors.New("declined"), "poison": ErrPoison, "conflict": &pgconn.PgError{Code: "40P01"},
		"timeout": &pgconn.PgError{Code: "25P03"}}
	statements := map[string]string{"open": "select 1", "ended": "rollback", "lost": "select pg_terminate_backend(pg_backend_pid())"}
	for _, c := range sharedCommits(t).Batches {
		t.Run(c.Name, func(t *testing.T) {
			r, jobs := testRunner(t, testPool(t)), testJobs(1+c.Handlers)
			last := jobs[c.Handlers]
			handler := func(ctx context.Context, m Delivery, tx pgx.Tx) error {
				if m.ID != last.message.ID {
					return nil
				}
				_, _ = tx.Exec(ctx, statements[c.State])
				return failures[c.Error]
			}
			r.attempt.run(t.Context(), jobs[:1], handler) // The batch starts with a duplicate, which has no handler.
			results := r.attempt.run(t.Context(), jobs, handler)
			if counts := len(results) > 0; counts != c.Counts || !last.tried || (counts && results[0].job != last) {
				t.Errorf("got %+v", results)
			}
			if slices.ContainsFunc(jobs[:c.Handlers], func(j *job) bool { return j.tried }) {
				t.Error("the earlier jobs should form a batch again")
			}
		})
	}
}

func TestACommitThatWasARollbackSplitsABatch(t *testing.T) {
	working := testDatabase(t)
	var spoiled Database[*sql.Tx] = func(ctx context.Context, work func(*sql.Tx, SQLTx) error) error {
		return working(ctx, func(tx *sql.Tx, _ SQLTx) error {
			defer func() { _, _ = tx.Exec("rollback") }()
			return work(tx, tx)
		})
	}
	jobs := testJobs(2)
	results := testRunner(t, spoiled).attempt.run(t.Context(), jobs, func(context.Context, Delivery, *sql.Tx) error { return nil })
	if len(results) > 0 || !jobs[1].tried {
		t.Errorf("got %+v", results)
	}
}

func TestAnOpenResultEndsABatch(t *testing.T) {
	check := func(results []jobResult) {
		if len(results) != 1 || results[0].result.kind != kindFailed || results[0].result.err != errLeftOpen {
			t.Errorf("got %+v", results)
		}
	}
	check(testRunner(t, testPool(t)).attempt.run(t.Context(), testJobs(2), func(ctx context.Context, _ Delivery, tx pgx.Tx) error {
		tx.QueryRow(ctx, "select 1")
		return nil
	}))
	check(testRunner(t, testDatabase(t)).attempt.run(t.Context(), testJobs(2), func(ctx context.Context, _ Delivery, tx *sql.Tx) error {
		return tx.QueryRowContext(ctx, "select 1").Err()
	}))
}

// abortedExamination is a transaction that the supervisor aborts when the library examines it after a failure.
type abortedExamination struct{ *sql.Tx }

func (a abortedExamination) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	if t := ctx.(*watch); query == checkGuard {
		t.update(t.abort)
	}
	return a.Tx.ExecContext(ctx, query, args...)
}

func TestAFailureOutranksALaterDeadline(t *testing.T) {
	working, declined := testDatabase(t), errors.New("declined")
	var database Database[*sql.Tx] = func(ctx context.Context, work func(*sql.Tx, SQLTx) error) error {
		return working(ctx, func(tx *sql.Tx, _ SQLTx) error { return work(tx, abortedExamination{tx}) })
	}
	results := testRunner(t, database).attempt.run(t.Context(), testJobs(1), func(context.Context, Delivery, *sql.Tx) error { return declined })
	if got := results[0].result; got.kind != kindLost || got.err != declined {
		t.Errorf("got %+v", got)
	}
}

func TestAReadOnlyConnectionIsDiscarded(t *testing.T) {
	db := stdlib.OpenDB(*testPool(t).config)
	defer func() { _ = db.Close() }()
	_, err := db.Exec("set default_transaction_read_only = on")
	a := testRunner(t, SQL(db)).attempt
	// The slower setup is only for a role that is read-only on every connection.
	if err = errors.Join(err, a.check(t.Context(), lockWait)); err != nil || a.hasReadOnlyRole.Load() {
		t.Errorf("the role counts as read-only, or the error is %v", err)
	}
}
