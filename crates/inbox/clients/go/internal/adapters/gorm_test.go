//go:build ignore

// Runs scenarios of the package inbox with the manual's function for GORM, on which the library must not depend.
// test_gorm.sh builds it.
package inbox_test

import (
	"context"
	"database/sql"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"postrider/inbox"
)

func TestGORM(t *testing.T) {
	for name, config := range map[string]*gorm.Config{"default": {}, "prepared": {PrepareStmt: true}} {
		t.Run(name, func(t *testing.T) {
			db := must(gorm.Open(postgres.Open(url), config))
			database := func(ctx context.Context, work func(*gorm.DB, inbox.SQLTx) error) error {
				return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return work(tx, tx.Statement.ConnPool) })
			}
			checkSpoiledCommits(t, database)
			checkOpenRows(t, database, func(_ context.Context, tx *gorm.DB) (*sql.Rows, error) { return tx.Raw(manyRows).Rows() })
		})
	}
}
