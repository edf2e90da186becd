package inbox_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"postrider/inbox"
	"postrider/outbox"
)

// routes is a tracer of pgx that describes how the queries that contain a text are sent.
type routes struct {
	text string
	seen []string
}

func (r *routes) TraceQueryStart(ctx context.Context, conn *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	switch {
	case !strings.Contains(query.SQL, r.text):
	case !strings.HasPrefix(query.SQL, "/*NO LOAD BALANCE*/"):
		r.seen = append(r.seen, "unmarked")
	case conn.PgConn().TxStatus() == 'T':
		r.seen = append(r.seen, "transaction")
	case query.Args[0] == any(pgx.QueryExecModeExec):
		r.seen = append(r.seen, "one exchange")
	default:
		r.seen = append(r.seen, "two exchanges")
	}
	return ctx
}

func (*routes) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

// expectRoutes returns a configuration whose queries are checked at the end of the test.
func expectRoutes(t *testing.T, text, expected string) *pgx.ConnConfig {
	config, tracer := must(pgx.ParseConfig(url)), &routes{text: text}
	config.Tracer, config.DefaultQueryExecMode = tracer, pgx.QueryExecModeDescribeExec
	t.Cleanup(func() { equal(t, strings.Join(tracer.seen, ", "), expected) })
	return config
}

func TestSQLAsksAboutACommitInATransaction(t *testing.T) {
	pool := stdlib.OpenDB(*expectRoutes(t, "pg_xact_status", "transaction"))
	processor := processorIn(t, inbox.SQL(pool), storing)
	equal(t, must(processor.Process(ctx, numbered("a", 1), doNothing)), inbox.Process)
	equal(t, must(processor.Process(ctx, numbered("a", 1), doNothing)), inbox.Duplicate)
	equal(t, pool.Close(), nil)
}

func TestAHelperMarksItsQuery(t *testing.T) {
	pool := stdlib.OpenDB(*expectRoutes(t, "postrider.", "transaction"))
	tx := must(pool.Begin())
	equal(t, outbox.CancelTimerSQL(ctx, tx, t.Name(), "1", "idle"), nil)
	equal(t, tx.Rollback(), pool.Close())
}

func TestALeaseTakesOneExchange(t *testing.T) {
	db := must(pgx.ConnectConfig(ctx, expectRoutes(t, "postrider.", "one exchange, one exchange")))
	lease := must(inbox.New(t.Name()).Begin(ctx, db, numbered("a", 1).Message, time.Minute))
	equal(t, lease.Complete(ctx, db, "sent"), nil)
	equal(t, db.Close(ctx), nil)
}
