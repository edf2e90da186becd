//go:build ignore

// The conformance suite's consumer for GORM. ../adapters.md builds it.
package main

import (
	"context"
	"fmt"
	"os/signal"
	"syscall"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"postrider/inbox"
)

func handle(_ context.Context, m inbox.Delivery, tx *gorm.DB) error {
	return tx.Exec("select handle(?, ?, ?, ?, ?)", m.ID, m.Type, m.Headers["tenant"], m.Body, m.CorrelationID).Error
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	options := startOptions()
	db := must(gorm.Open(postgres.New(postgres.Config{Conn: openPool(options.DatabaseURL)})))
	database := func(ctx context.Context, work func(*gorm.DB, inbox.SQLTx) error) error {
		return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return work(tx, tx.Statement.ConnPool) })
	}
	pool := must(db.DB())
	sharePool(pool, options.Workers)
	check(inbox.ConsumeIn(ctx, reportWorker, database, handle, options))
	fmt.Println("driver stopped")
}
