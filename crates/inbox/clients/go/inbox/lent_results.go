package inbox

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// pgx reads a result from the connection only when it is asked for it, so the results of a lentTx are part of its loan.

// read makes a call on a result, unless the loan has ended.
func (l *loan) read(call func() error) error {
	if !l.enter(loanClosing) {
		return pgx.ErrTxClosed
	}
	defer l.leave()
	return call()
}

// readValue is like read, for a call that also returns a value.
func readValue[V any](l *loan, call func() (V, error)) (value V, err error) {
	err = l.read(func() error {
		value, err = call()
		return err
	})
	return value, err
}

// readOrZero is like read, for a call that cannot return an error.
func readOrZero[V any](l *loan, call func() V) V {
	value, _ := readValue(l, func() (V, error) { return call(), nil })
	return value
}

type lentRow struct {
	pgx.Row
	loan *loan
}

func (r lentRow) Scan(targets ...any) error {
	return r.loan.read(func() error { return r.Row.Scan(targets...) })
}

type lentRows struct {
	pgx.Rows
	loan *loan
}

func (r lentRows) Next() bool             { return readOrZero(r.loan, r.Rows.Next) }
func (r lentRows) Err() error             { return r.loan.read(r.Rows.Err) }
func (r lentRows) Values() ([]any, error) { return readValue(r.loan, r.Rows.Values) }
func (r lentRows) RawValues() [][]byte    { return readOrZero(r.loan, r.Rows.RawValues) }

func (r lentRows) FieldDescriptions() []pgconn.FieldDescription {
	return readOrZero(r.loan, r.Rows.FieldDescriptions)
}

func (r lentRows) Scan(targets ...any) error {
	return r.loan.read(func() error { return r.Rows.Scan(targets...) })
}

func (r lentRows) Close() {
	if r.loan.enter(loanClosing) {
		defer r.loan.leave()
		r.Rows.Close()
	}
}

func (r lentRows) Conn() *pgx.Conn {
	r.loan.owner.exposed.Store(true)
	return r.Rows.Conn()
}

type lentBatch struct {
	pgx.BatchResults
	loan *loan
}

// use returns the results for one call, and a function that ends the call.
func (b lentBatch) use() (pgx.BatchResults, func()) {
	if !b.loan.enter(loanClosing) {
		return b.loan.owner.ended.SendBatch(context.Background(), &pgx.Batch{}), func() {}
	}
	return b.BatchResults, b.loan.leave
}

func (b lentBatch) Exec() (pgconn.CommandTag, error) { return readValue(b.loan, b.BatchResults.Exec) }
func (b lentBatch) Close() error                     { return b.loan.read(b.BatchResults.Close) }

func (b lentBatch) Query() (pgx.Rows, error) {
	results, done := b.use()
	defer done()
	rows, err := results.Query()
	return lentRows{rows, b.loan}, err
}

func (b lentBatch) QueryRow() pgx.Row {
	results, done := b.use()
	defer done()
	return lentRow{results.QueryRow(), b.loan}
}
