// These tests need DATABASE_URL, a superuser's URL. They create a database of their own.
package postridertest_test

import (
	"context"
	"database/sql"
	"errors"
	neturl "net/url"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	_ "github.com/jackc/pgx/v5/stdlib"

	"postrider/inbox"
	"postrider/postridertest"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestAnEventFromItsProducerToItsConsumer(t *testing.T) {
	ctx, worker := t.Context(), inbox.New("worker")
	admin, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	check(t, err)
	name := admin.Config().Database
	_, err = admin.Exec(ctx, "create database "+name+"_go")
	check(t, err)
	address, err := neturl.Parse(os.Getenv("DATABASE_URL"))
	check(t, err)
	address.Path += "_go"
	url := address.String()
	db, err := sql.Open("pgx", url)
	check(t, err)

	runs := 0
	count := func(context.Context, inbox.Message, pgx.Tx) error { runs++; return nil }
	early := postridertest.Event{Message: inbox.Delivery{Message: inbox.Message{ID: "E-1"}}}
	if _, err := postridertest.Deliver(ctx, url, worker, early, count); err == nil || !strings.Contains(err.Error(), "no inbox") {
		t.Fatalf("without the inbox: %v", err)
	}

	for _, file := range []string{"schema.sql", "inbox.sql", "inbox_deferred.sql"} {
		script, err := os.ReadFile(os.Getenv("SQL_FILES") + "/" + file)
		check(t, err)
		check(t, postridertest.Install(ctx, db, string(script)))
		check(t, postridertest.Reset(ctx, db)) // At first, there is only the outbox.
	}
	_, err = db.Exec("select postrider.schedule('cart', '1', 'left', to_json(n), now() + '1h') from generate_series(1, 2) n")
	check(t, err)
	events, err := postridertest.Emitted(ctx, db)
	check(t, err)
	if len(events) != 2 || !events[0].Cancelled || events[1].Cancelled || events[1].DueAt.IsZero() || string(events[1].Payload) != "2" {
		t.Fatalf("emitted: %+v", events)
	}

	failure := errors.New("out of stock")
	fail := func(context.Context, inbox.Delivery, *sql.Tx) error { return failure }
	if _, err := postridertest.DeliverIn(ctx, inbox.SQL(db), worker, events[1], fail); err != failure {
		t.Fatalf("a failing handler: %v", err)
	}
	failWith := func(_ context.Context, m inbox.Delivery, _ pgx.Tx) error {
		if m.AppID != "postrider" || m.Timestamp.IsZero() {
			t.Errorf("the message lacks properties: %+v", m)
		}
		return failure
	}
	if _, err := postridertest.DeliverWith(ctx, url, worker, events[1], failWith); err != failure {
		t.Fatalf("a failing handler of ConsumeWith: %v", err)
	}
	_, err = db.Exec("select postrider.inbox_defer('worker', 'E-2', '', '', '1h')")
	check(t, err)
	for i, expected := range []inbox.Verdict{inbox.Process, inbox.Duplicate, inbox.Process} {
		if i == 2 {
			check(t, postridertest.Reset(ctx, db))
		}
		if verdict, err := postridertest.Deliver(ctx, url, worker, events[1], count); verdict != expected {
			t.Fatalf("delivery %d: %v, %v", i, verdict, err)
		}
	}
	var deferred int
	check(t, db.QueryRow("select count(*) from postrider.inbox_deferred").Scan(&deferred))
	if runs != 2 || deferred != 0 {
		t.Fatalf("the handler ran %d times, and %d messages are deferred", runs, deferred)
	}

	_, err = db.Exec(`select postrider.emit('cart', '1', 'left', '{}', headers => '{"user": {"id": 1}}')`)
	check(t, err)
	_, emitErr := postridertest.Emitted(ctx, db)
	events[1].Message.Headers["user"] = []any{}
	_, deliverErr := postridertest.Deliver(ctx, url, worker, events[1], count)
	for _, err := range []error{emitErr, deliverErr} {
		if err == nil || !strings.Contains(err.Error(), `"user" is nested`) {
			t.Fatalf("a nested header: %v", err)
		}
	}
}
