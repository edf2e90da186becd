//go:build ignore

package main

import (
	"database/sql"
	"fmt"
	"time"
)

// sharePool sizes the pool, and starts a neighbour that borrows from it. tests/clients/neighbour.rs describes what
// that prints.
func sharePool(pool *sql.DB, workers int) {
	size := 2*max(workers, 1) + 1
	pool.SetMaxOpenConns(size)
	pool.SetMaxIdleConns(size)
	go func() {
		for ; ; time.Sleep(100 * time.Millisecond) {
			if id, err := serveRequest(pool); err != nil {
				fmt.Printf("request failed %q\n", err)
			} else {
				fmt.Println("request stored", id)
			}
		}
	}()
}

// serveRequest uses a transaction, which some drivers need behind a pooler.
func serveRequest(pool *sql.DB) (id int, err error) {
	tx, err := pool.Begin()
	if err != nil {
		return 0, err
	}
	defer func() { _ = tx.Rollback() }()
	if err := tx.QueryRow("select serve_request(0.1)").Scan(&id); err != nil {
		return 0, err
	}
	return id, tx.Commit()
}
