//go:build ignore

// The conformance suite's consumer for database/sql. ../adapters.md builds it.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"os/signal"
	"syscall"

	"postrider/inbox"
)

func handle(ctx context.Context, m inbox.Delivery, tx *sql.Tx) error {
	_, err := tx.ExecContext(ctx, "select handle($1, $2, $3, $4, $5)", m.ID, m.Type, m.Headers["tenant"], m.Body, m.CorrelationID)
	return err
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	options := startOptions()
	pool := openPool(options.DatabaseURL)
	database := inbox.SQL(pool)
	sharePool(pool, options.Workers)
	check(inbox.ConsumeIn(ctx, reportWorker, database, handle, options))
	fmt.Println("driver stopped")
}
