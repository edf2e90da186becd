//go:build ignore

package main

import (
	"database/sql"
	"net/url"
	"os"

	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
)

// openPool uses the driver that POOLED_DRIVER names, which is lib/pq or a query mode of pgx.
func openPool(databaseURL string) *sql.DB {
	name, address := "pgx", must(url.Parse(databaseURL))
	parameters := address.Query()
	if driver := os.Getenv("POOLED_DRIVER"); driver == "lib/pq" {
		name = "postgres"
		parameters.Set("sslmode", "disable")
	} else if driver != "" {
		parameters.Set("default_query_exec_mode", driver)
	}
	address.RawQuery = parameters.Encode()
	return must(sql.Open(name, address.String()))
}
