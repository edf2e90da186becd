package inbox_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"postrider/inbox"
)

const manyRows = "select generate_series(1, 100000)"

// checkLeftover has a handler leave a result open. The function that open returns continues with that result, during
// the transaction of the next message.
func checkLeftover[T any](t *testing.T, start func(*testing.T) *testProcessor[T], open func(context.Context, T) func()) {
	for expected, returned := range map[string]error{"a bad row": errors.New("a bad row"), "left a result or a COPY open": nil} {
		t.Run(expected, func(t *testing.T) {
			var leftovers []func()
			processor := start(t)
			verdict := must(processor.Process(ctx, numbered("a", 1), func(ctx context.Context, _ inbox.Delivery, tx T) error {
				leftovers = append(leftovers, open(ctx, tx))
				return returned
			}))
			equal(t, verdict, inbox.Deferred)
			equal(t, len(leftovers), 1) // After a lost connection, the handler would have run again.
			must(processor.Process(ctx, numbered("b", 1), func(context.Context, inbox.Delivery, T) error {
				leftovers[0]()
				return nil
			}))
			equal(t, completed(t), "b1")
			contains(t, storedErrors(t), expected)
		})
	}
}

func TestAnOpenResultIsAnOrdinaryFailure(t *testing.T) {
	refused := func(errs ...error) {
		for _, err := range errs {
			contains(t, fmt.Sprint(err), pgx.ErrTxClosed.Error())
		}
	}
	for name, open := range map[string]func(context.Context, pgx.Tx) func(){
		"rows": func(ctx context.Context, tx pgx.Tx) func() {
			rows := must(tx.Query(ctx, manyRows))
			rows.Next()
			return func() {
				refused(rows.Scan(nil), errorOf(rows.Values()), errorOf(pgx.CollectRows(rows, pgx.RowTo[int])))
			}
		},
		"row": func(ctx context.Context, tx pgx.Tx) func() {
			row := must(tx.Begin(ctx)).QueryRow(ctx, "select 1")
			return func() { refused(row.Scan(nil)) }
		},
		"batch": func(ctx context.Context, tx pgx.Tx) func() {
			var batch pgx.Batch
			batch.Queue(manyRows)
			results := tx.SendBatch(ctx, &batch)
			return func() {
				refused(errorOf(results.Exec()), errorOf(results.Query()), results.QueryRow().Scan(nil), results.Close())
			}
		},
		"copy": func(ctx context.Context, tx pgx.Tx) func() {
			reader := tx.Conn().PgConn().Exec(ctx, "copy ("+manyRows+") to stdout")
			return func() { _ = reader.Close() }
		},
	} {
		t.Run(name, func(t *testing.T) { checkLeftover(t, ownProcessor, open) })
	}
	forEachAdapter(t, func(t *testing.T, database inbox.Database[*sql.Tx]) {
		checkOpenRows(t, database, func(ctx context.Context, tx *sql.Tx) (*sql.Rows, error) { return tx.QueryContext(ctx, manyRows) })
	})
}

func checkOpenRows[T any](t *testing.T, database inbox.Database[T], query func(context.Context, T) (*sql.Rows, error)) {
	start := func(t *testing.T) *testProcessor[T] { return processorIn(t, database, storing) }
	checkLeftover(t, start, func(ctx context.Context, tx T) func() {
		rows := must(query(ctx, tx))
		rows.Next()
		return func() { _ = rows.Close() }
	})
}

// scanner is a target of Scan that calls a function.
type scanner func()

func (s scanner) Scan(any) error {
	s()
	return nil
}

func TestALateScanIsWaitedFor(t *testing.T) {
	scanning, scanned := make(chan struct{}), make(chan error, 1)
	verdict, err := ownProcessor(t).Process(ctx, numbered("a", 1), func(ctx context.Context, _ inbox.Delivery, tx pgx.Tx) error {
		go func() {
			scanned <- tx.QueryRow(ctx, "select 1").Scan(scanner(func() {
				close(scanning)
				time.Sleep(300 * time.Millisecond) // An unused result would be taken away by now.
			}))
		}()
		<-scanning
		return nil
	})
	equal(t, err, nil)
	equal(t, verdict, inbox.Process)
	equal(t, <-scanned, nil)
}

func TestAHandlerReadsItsResults(t *testing.T) {
	var seen []any
	must(ownProcessor(t).Process(ctx, numbered("a", 1), func(ctx context.Context, _ inbox.Delivery, tx pgx.Tx) error {
		type number struct{ N int }
		seen = append(seen, must(pgx.CollectRows(must(tx.Query(ctx, "select generate_series(1, 2) as n")), pgx.RowToStructByName[number])))
		var batch pgx.Batch
		for _, query := range []string{"select 3", "select where false", "select 4"} {
			batch.Queue(query)
		}
		results := tx.SendBatch(ctx, &batch)
		seen = append(seen, must(pgx.CollectRows(must(results.Query()), pgx.RowToStructByPos[number])))
		seen = append(seen, results.QueryRow().Scan(), must(results.Exec()))
		return results.Close()
	}))
	equal(t, fmt.Sprint(seen), "[[{1} {2}] [{3}] no rows in result set SELECT 1]")
}
