// Package routing keeps the library's statements on the right server behind a load balancer or a pooler.
package routing

import (
	"context"
	"database/sql"
	"strings"
)

// OnPrimary marks a query, which Pgpool-II could otherwise send to a standby even inside a transaction.
//
// The libraries of all languages mark the same statements. The cases are in crates/inbox/tests/commits.json.
func OnPrimary(statement string) string {
	if strings.HasPrefix(statement, "select") || strings.HasPrefix(statement, "with") {
		return "/*NO LOAD BALANCE*/ " + statement
	}
	return statement
}

// Beginner is a pool of database/sql, or a connection that is outside any transaction.
type Beginner interface {
	BeginTx(ctx context.Context, options *sql.TxOptions) (*sql.Tx, error)
}

// ScanInTransaction runs a query for one value in a transaction of its own.
//
// Some drivers prepare and execute a statement in two exchanges. Outside a transaction, a pooler can change the server
// between them, and the driver would then execute the statement of another client.
func ScanInTransaction(ctx context.Context, db Beginner, result any, query string, arguments ...any) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }() // This does nothing after a commit.
	if err := tx.QueryRowContext(ctx, OnPrimary(query), arguments...).Scan(result); err != nil {
		return err
	}
	return tx.Commit()
}
