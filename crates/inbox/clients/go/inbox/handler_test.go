package inbox_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"

	"postrider/inbox"
	"postrider/outbox"
)

var placed = outbox.Event{AggregateType: "o", AggregateID: "1", EventType: "placed", Payload: 1}

func contains(t *testing.T, whole string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(whole, part) {
			t.Errorf("%q is missing from %s", part, whole)
		}
	}
}

func TestEventsTakeTheIDsOfTheirOwnMessage(t *testing.T) {
	var inside, finished sync.WaitGroup
	correlations := map[string]string{"m1": "r1", "m2": "", "m3": "\xff"}
	inside.Add(len(correlations))
	for id, correlation := range correlations {
		finished.Go(func() {
			m := inbox.Delivery{ID: id, CorrelationID: correlation}
			must(inbox.New("causes").ProcessOnce(ctx, m, func(ctx context.Context, _ inbox.Delivery, tx pgx.Tx) error {
				inside.Done()
				inside.Wait()
				event := outbox.Event{AggregateType: "caused", AggregateID: id, EventType: "a", Payload: 1}
				must(outbox.Emit(ctx, tx, event))
				event.EventType, event.CausationID = "b", "own"
				return errorOf(outbox.Schedule(ctx, tx, event, time.Unix(5e9, 0), ""))
			}, storing))
		})
	}
	finished.Wait()
	tx := must(connect(t).Begin(ctx))
	must(outbox.Emit(ctx, tx, outbox.Event{AggregateType: "caused", AggregateID: "outside", EventType: "a", Payload: 1}))
	equal(t, tx.Commit(ctx), nil)
	equal(t, text(t, `select string_agg(concat_ws(' ', aggregate_id, correlation_id, causation_id), ', '
		order by aggregate_id, event_type) from postrider.outbox where aggregate_type = 'caused'`),
		"m1 r1 m1, m1 r1 own, m2 m2, m2 own, m3 m3, m3 own, outside")
}

// recorder is a tracer provider that writes what it is told about spans to a text.
type recorder struct {
	noop.TracerProvider
	out io.Writer
}

type recordingTracer struct {
	noop.Tracer
	out io.Writer
}

type recordingSpan struct {
	noop.Span
	out io.Writer
}

func (r recorder) Tracer(string, ...trace.TracerOption) trace.Tracer {
	return recordingTracer{out: r.out}
}

func (r recordingTracer) Start(ctx context.Context, name string, options ...trace.SpanStartOption) (context.Context, trace.Span) {
	config := trace.NewSpanStartConfig(options...)
	fmt.Fprintln(r.out, name, config.SpanKind(), "root", config.NewRoot())
	return ctx, recordingSpan{out: r.out}
}

func (recordingSpan) IsRecording() bool { return true }

func (s recordingSpan) SetAttributes(attributes ...attribute.KeyValue) {
	for _, pair := range attributes {
		fmt.Fprintf(s.out, "%s=%s\n", pair.Key, pair.Value.Emit())
	}
}

func (s recordingSpan) AddEvent(_ string, options ...trace.EventOption) {
	config := trace.NewEventConfig(options...)
	s.SetAttributes(config.Attributes()...)
}

// withStack prints its stack like the errors of packages that record one.
type withStack struct{}

func (withStack) Error() string { return "declined" }

func (withStack) Format(state fmt.State, _ rune) {
	if fmt.Fprint(state, "declined"); state.Flag('+') {
		fmt.Fprint(state, " at card.go:7")
	}
}

func TestTheLogAndTheSpanShowWhereAHandlerFailed(t *testing.T) {
	var log, spans strings.Builder
	otel.SetTracerProvider(recorder{out: &spans})
	defer otel.SetTracerProvider(noop.NewTracerProvider())
	config := inbox.Config{DatabaseURL: url, Queue: "payments", Logger: slog.New(slog.NewJSONHandler(&log, nil))}
	m, runs, handled := numbered("a", 2), 0, make(chan struct{})
	m.Headers["postrider_exchange"], m.Headers["postrider_routing_key"] = "shop", "order.placed"
	handler := func(context.Context, inbox.Delivery, pgx.Tx) error {
		switch runs++; runs {
		case 1:
			panic("no card")
		case 2:
			return fmt.Errorf("charge: %w", withStack{})
		}
		return nil
	}
	options := inbox.Options{Config: config, OnOutcome: func(_ inbox.Delivery, outcome string, _ time.Duration) {
		if outcome == "process" {
			close(handled)
		}
	}}
	processor := must(inbox.Inbox{Consumer: "seen", CheckSequence: true}.NewProcessorWith(handler, options))
	must(processor.Process(ctx, m))
	<-handled
	equal(t, must(processor.Process(ctx, numbered("a", 1))), inbox.Stale)
	processor.Close()
	contains(t, log.String(), `"aggregate":"order/a"`, "handler_test.go:", "card.go:7", `"WARN","msg":"a1: stale`, `"seq":1`)
	contains(t, spans.String(), "process payments consumer root true", "messaging.message.id=a2", "routing_key=order.placed",
		"messaging.consumer.group.name=seen", "error.type=inbox_test.withStack", "handler_test.go:", "card.go:7")
}

func TestHeadersThatWouldBeQuarantinedAreRefused(t *testing.T) {
	event := placed
	for name, value := range map[string]any{
		"CC": "x", "BCC": nil, strings.Repeat("n", 256): 1, "big": strings.Repeat("x", 1<<20),
	} {
		event.Headers = map[string]any{name: value}
		contains(t, fmt.Sprint(errorOf(outbox.Emit(ctx, nil, event))), "header") // A statement would panic.
	}
	event.Headers = map[string]any{"time": time.Now(), "null": nil, "number": 1.5, "postrider_dropped": []int{}}
	must(outbox.Emit(ctx, must(connect(t).Begin(ctx)), event))
}

func TestANestedHeaderIsAWarning(t *testing.T) {
	var output strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&output) // The default logger of slog writes here.
	event := placed
	event.Headers = map[string]any{"user": struct{}{}, "CC": []string{strings.Repeat("x", 1<<20)}}
	must(outbox.Emit(ctx, must(connect(t).Begin(ctx)), event))
	contains(t, output.String(), `"user" is nested`, `"CC" is nested`, "message.flat_headers")
}

func TestATransactionThatHasEndedIsRefused(t *testing.T) {
	for _, commit := range []bool{true, false} {
		tx, sqlTx := must(connect(t).Begin(ctx)), must(openSQL(t).Begin())
		if commit {
			equal(t, tx.Commit(ctx), sqlTx.Commit())
		} else {
			equal(t, tx.Rollback(ctx), sqlTx.Rollback())
		}
		in, due := inbox.New("ended"), time.Unix(5e9, 0)
		for _, err := range []error{
			errorOf(in.Claim(ctx, tx, message)), errorOf(in.ClaimSQL(ctx, sqlTx, message)),
			errorOf(outbox.Emit(ctx, tx, placed)), errorOf(outbox.EmitSQL(ctx, sqlTx, placed)),
			errorOf(outbox.Schedule(ctx, tx, placed, due, "")), errorOf(outbox.ScheduleSQL(ctx, sqlTx, placed, due, "")),
			outbox.Cancel(ctx, tx, "1"), outbox.CancelSQL(ctx, sqlTx, "1"),
			outbox.CancelTimer(ctx, tx, "o", "1", "n"), outbox.CancelTimerSQL(ctx, sqlTx, "o", "1", "n"),
		} {
			contains(t, fmt.Sprint(err), "the transaction has ended")
		}
	}
	equal(t, text(t, "select count(*)::text from postrider.inbox where consumer = 'ended'"), "0")
}

// An aggregate id is a string, so the compiler refuses a value without a text of its own.
var (
	_ string                                                      = placed.AggregateID
	_ func(context.Context, pgx.Tx, string, string, string) error = outbox.CancelTimer
)

func TestWritingOutsideATransactionIsRefused(t *testing.T) {
	pool := openSQL(t)
	for _, err := range []error{
		errorOf(outbox.EmitSQL(ctx, pool, placed)), errorOf(outbox.ScheduleSQL(ctx, pool, placed, time.Unix(5e9, 0), "")),
		outbox.CancelSQL(ctx, pool, "1"), outbox.CancelTimerSQL(ctx, pool, "o", "1", "none"),
	} {
		contains(t, fmt.Sprint(err), "call this function in a transaction")
	}
}

func TestTheLogSaysThatAFailureIsRetried(t *testing.T) {
	var log strings.Builder
	config := inbox.Config{DatabaseURL: url, Logger: slog.New(slog.NewTextHandler(&log, nil))}
	processor := must(inbox.New("logged").NewProcessorWith(fail, inbox.Options{Config: config}))
	must(processor.Process(ctx, numbered("a", 1)))
	processor.Close()
	contains(t, log.String(), "a1: failed, deferred for a retry")
}
