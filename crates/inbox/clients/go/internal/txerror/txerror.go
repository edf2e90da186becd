// Package txerror gives the transaction errors of pgx and database/sql a common wording.
package txerror

import (
	"database/sql"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
)

// Explain wraps the error with which a driver refuses a transaction that was committed or rolled back. It returns
// any other error unchanged.
func Explain(err error) error {
	if errors.Is(err, pgx.ErrTxClosed) || errors.Is(err, sql.ErrTxDone) {
		return fmt.Errorf("the transaction has ended, so begin a new one: %w", err)
	}
	return err
}
