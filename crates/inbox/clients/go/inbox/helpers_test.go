// These tests need DATABASE_URL: a fresh database with the outbox and the inbox.
package inbox_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/trace"

	"postrider/inbox"
	"postrider/outbox"
)

var (
	ctx     = context.Background()
	url     = os.Getenv("DATABASE_URL")
	message = inbox.Message{ID: "E-1", Body: []byte("one")}
	changed = inbox.Message{ID: "E-1", Body: []byte("two")}
)

// These conversions stop compiling if a released struct changes, which would break literals without field names.
var (
	_ = inbox.Message(struct {
		ID, Type string
		Headers  map[string]any
		Body     []byte
	}{})
	_ = inbox.Config(struct {
		DatabaseURL, AMQPURL, Queue string
		Prefetch                    uint16
		Attempts                    int
		StatementTimeout            time.Duration
		Logger                      *slog.Logger
	}{})
	_ = outbox.Event(struct {
		AggregateType, AggregateID, EventType                                      string
		Payload                                                                    any
		ID                                                                         string
		EventVersion                                                               int32
		Headers                                                                    map[string]any
		OccurredAt                                                                 time.Time
		AggregateSeq                                                               int64
		CorrelationID, CausationID, Traceparent, RoutingKey, Exchange, ContentType string
	}{})
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf(_ any, err error) error { return err }

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func connect(t *testing.T) *pgx.Conn {
	if url == "" {
		t.Fatal("set DATABASE_URL")
	}
	db := must(pgx.Connect(ctx, url))
	t.Cleanup(func() { equal(t, db.Close(ctx), nil) })
	return db
}

func TestEmitJoinsTheTransaction(t *testing.T) {
	db := connect(t)
	tx := must(db.Begin(ctx))
	id := must(outbox.Emit(ctx, tx, outbox.Event{
		AggregateType: "order", AggregateID: "42", EventType: "placed", Payload: []int{5},
		Headers: map[string]any{"tenant": "acme"}, AggregateSeq: 7,
	}))
	const query = `select concat_ws(' ', aggregate_id, payload, headers, aggregate_seq, event_version, exchange)
		from postrider.outbox where id = $1`
	var row string
	equal(t, tx.QueryRow(ctx, query, id).Scan(&row), nil)
	equal(t, row, `42 [5] {"tenant": "acme"} 7 1`)
	equal(t, tx.Rollback(ctx), nil)
	equal(t, db.QueryRow(ctx, query, id).Scan(&row), pgx.ErrNoRows)
}

func TestEmitTakesADueTimeAndCanBeCancelled(t *testing.T) {
	db := connect(t)
	tx := must(db.Begin(ctx))
	event := outbox.Event{AggregateType: "o", AggregateID: "1", EventType: "due", Payload: 1}
	id := must(outbox.EmitAt(ctx, tx, event, time.Unix(5e9, 0)))
	var dueAt time.Time
	equal(t, tx.QueryRow(ctx, "select due_at from postrider.outbox where id = $1", id).Scan(&dueAt), nil)
	equal(t, dueAt.Unix(), 5e9)
	equal(t, tx.Commit(ctx), nil)
	tx = must(db.Begin(ctx))
	equal(t, outbox.Cancel(ctx, tx, id), nil)
	var wrote bool
	equal(t, tx.QueryRow(ctx, "select pg_current_xact_id_if_assigned() is not null").Scan(&wrote), nil)
	equal(t, wrote, true)
}

func TestATimerIsReplacedAndCancelledByName(t *testing.T) {
	tx := must(connect(t).Begin(ctx))
	event := outbox.Event{AggregateType: "cart", AggregateID: "42", EventType: "idle", Payload: 1}
	first := must(outbox.Schedule(ctx, tx, event, time.Unix(5e9, 0), ""))
	event.EventType = "other"
	second := must(outbox.Schedule(ctx, tx, event, time.Unix(5e9, 0), "idle"))
	cancelled := func() (ids string) {
		query := "select string_agg(outbox_id, ' ' order by number) from postrider.cancellation where outbox_id in ($1, $2)"
		equal(t, tx.QueryRow(ctx, query, first, second).Scan(&ids), nil)
		return ids
	}
	equal(t, cancelled(), first)
	equal(t, outbox.CancelTimer(ctx, tx, "cart", "42", "idle"), nil)
	equal(t, cancelled(), first+" "+second)
}

func TestTheTraceGoesFromEmitToTheHandler(t *testing.T) {
	tx := must(connect(t).Begin(ctx))
	span := trace.NewSpanContext(trace.SpanContextConfig{TraceID: trace.TraceID{7}, SpanID: trace.SpanID{8}})
	event := outbox.Event{AggregateType: "o", AggregateID: "1", EventType: "traced", Payload: 1}
	id := must(outbox.Emit(trace.ContextWithSpanContext(ctx, span), tx, event))
	var parent string
	equal(t, tx.QueryRow(ctx, "select traceparent from postrider.outbox where id = $1", id).Scan(&parent), nil)

	var seen trace.TraceID
	traced := inbox.Delivery{ID: id, Headers: map[string]any{"traceparent": parent}}
	must(ownProcessor(t).Process(ctx, traced, func(ctx context.Context, _ inbox.Delivery, _ pgx.Tx) error {
		seen = trace.SpanContextFromContext(ctx).TraceID()
		return nil
	}))
	equal(t, seen, span.TraceID())
}

func TestClaim(t *testing.T) {
	tx := must(connect(t).Begin(ctx))
	equal(t, must(inbox.New("c").Claim(ctx, tx, message)), true)
	equal(t, must(inbox.New("c").Claim(ctx, tx, message)), false)
	equal(t, must(inbox.Inbox{Consumer: "c", Source: "other"}.Claim(ctx, tx, message)), true)
	equal(t, errorOf(inbox.New("c").Claim(ctx, tx, changed)), inbox.ErrMismatch)
	ordered := inbox.Inbox{Consumer: "c", CheckSequence: true, StartAtOne: true}
	second := map[string]any{"aggregate_type": "a", "aggregate_id": 1, "aggregate_seq": 2}
	equal(t, errorOf(ordered.Claim(ctx, tx, inbox.Message{ID: "2", Headers: second})), inbox.ErrEarly)
}

func TestTwoPhases(t *testing.T) {
	db := connect(t)
	mailer := inbox.Inbox{Consumer: "mailer", Source: "shop"}
	begin := func(want inbox.Verdict) inbox.Lease {
		lease := must(mailer.Begin(ctx, db, message, time.Minute))
		equal(t, lease.Verdict, want)
		return lease
	}
	first := begin(inbox.Process)
	begin(inbox.InProgress)
	equal(t, first.Extend(ctx, db, time.Millisecond), nil)
	must(db.Exec(ctx, "select pg_sleep(0.002)"))
	second := begin(inbox.Reconcile)
	equal(t, first.Complete(ctx, db, "") != nil, true)
	equal(t, second.Fail(ctx, db, errors.New("\x00 \xff")), nil)
	equal(t, begin(inbox.Process).Complete(ctx, db, "sent"), nil)
	begin(inbox.Duplicate)
	equal(t, errorOf(mailer.Begin(ctx, db, changed, time.Minute)), inbox.ErrMismatch)
	equal(t, errorOf(mailer.Begin(ctx, must(db.Begin(ctx)), message, time.Minute)) != nil, true)
}

func TestHandlerDeadlineCountsAsAnAttempt(t *testing.T) {
	runs := 0
	verdict := must(ownProcessor(t).Process(ctx, numbered("a", 1), func(ctx context.Context, _ inbox.Delivery, tx pgx.Tx) error {
		runs++
		ctx, cancel := context.WithTimeout(ctx, 20*time.Millisecond)
		defer cancel()
		return errorOf(tx.Exec(ctx, "select pg_sleep(5)"))
	}))
	equal(t, verdict, inbox.Deferred)
	equal(t, runs, 1)
}

func TestBadSettingsFailAtOnce(t *testing.T) {
	equal(t, errorOf(inbox.New("").NewProcessorWith(succeed, storing)) != nil, true)
	for _, limit := range []time.Duration{-1, 25 * 24 * time.Hour} {
		equal(t, errorOf(inbox.New("c").NewProcessorWith(succeed, inbox.Options{Config: quiet, HandlerTimeout: limit})) != nil, true)
	}
	equal(t, inbox.New("c").Consume(ctx, nil, inbox.Config{DatabaseURL: url, Queue: "q"}) != nil, true)
}
