package inbox_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	_ "github.com/jackc/pgx/v5/stdlib"

	"postrider/inbox"
)

var quiet = inbox.Config{DatabaseURL: url, Logger: slog.New(slog.DiscardHandler)}

func numbered(aggregate string, seq int) inbox.Delivery {
	headers := map[string]any{"aggregate_type": "order", "aggregate_id": aggregate, "aggregate_seq": seq}
	return inbox.Delivery{ID: fmt.Sprint(aggregate, seq), Headers: headers, Body: []byte("body")}
}

func succeed(context.Context, inbox.Delivery, pgx.Tx) error { return nil }

func fail(context.Context, inbox.Delivery, pgx.Tx) error { return errors.New("declined") }

func openSQL(t *testing.T) *sql.DB {
	db := must(sql.Open("pgx", url))
	t.Cleanup(func() { equal(t, db.Close(), nil) })
	return db
}

func text(t *testing.T, query string, arguments ...any) (value string) {
	t.Helper()
	equal(t, connect(t).QueryRow(ctx, query, arguments...).Scan(&value), nil)
	return value
}

func makeDue(t *testing.T, consumer string) {
	must(connect(t).Exec(ctx, "select postrider.inbox_retry(number) from postrider.inbox_deferred where consumer = $1", consumer))
}

func TestAProcessorKeepsAnAggregateInOrder(t *testing.T) {
	t.Run("pgx", func(t *testing.T) { checkOrder(t, inbox.Inbox.NewProcessorWith) })
	t.Run("database/sql", func(t *testing.T) {
		checkOrder(t, func(in inbox.Inbox, handler inbox.HandlerOf[*sql.Tx], options inbox.Options) (*inbox.ProcessorOf[*sql.Tx], error) {
			return inbox.NewProcessorIn(in, inbox.SQL(openSQL(t)), handler, options)
		})
	})
}

func checkOrder[T any](t *testing.T, open func(inbox.Inbox, inbox.HandlerOf[T], inbox.Options) (*inbox.ProcessorOf[T], error)) {
	var up atomic.Bool
	seen, outcomes := make(chan string, 100), make(chan string, 100)
	record := func(m inbox.Delivery, outcome string, _ time.Duration) {
		if outcome != "retry" {
			outcomes <- m.ID + " " + outcome
		}
	}
	handler := func(_ context.Context, m inbox.Delivery, _ T) error {
		if m.ID != "a1" {
			return nil
		}
		seen <- fmt.Sprintf("%#v", m)
		clear(m.Headers)
		clear(m.Body)
		if !up.Load() {
			return fmt.Errorf("charge: %w", &time.ParseError{Message: "!"})
		}
		return nil
	}
	processor := must(open(inbox.Inbox{Consumer: t.Name(), CheckSequence: true}, handler, inbox.Options{Config: quiet, OnOutcome: record}))
	defer processor.Close()
	first, unusable := numbered("a", 1), numbered("c", 0)
	first.Redelivered = true
	for _, m := range []inbox.Delivery{first, numbered("a", 2), {}, unusable} {
		equal(t, must(processor.Process(ctx, m)), inbox.Deferred)
	}
	equal(t, must(processor.Process(ctx, numbered("b", 1))), inbox.Process)
	stored := text(t, "select last_error from postrider.inbox_deferred where consumer = $1 and message_id = 'a1'", t.Name())
	equal(t, strings.HasPrefix(stored, "*time.ParseError: charge: "), true)
	up.Store(true)
	for _, expected := range []string{"a2 deferred", " stopped", "c0 stopped", "b1 process", "a1 process", "a2 process"} {
		equal(t, <-outcomes, expected)
	}
	makeDue(t, t.Name())
	equal(t, <-outcomes, "c0 stopped")
	equal(t, <-seen, <-seen)
}

func TestARetryMakesRoomForAProcessCallThatWaits(t *testing.T) {
	must(connect(t).Exec(ctx, "insert into postrider.inbox_limit (consumer, messages) values ($1, 1)", t.Name()))
	var health inbox.Health
	processor := processorWith(t, inbox.Options{Config: quiet, Health: &health})
	var wasFull atomic.Bool
	must(processor.Process(ctx, numbered("a", 1), func(context.Context, inbox.Delivery, pgx.Tx) error {
		if health.Status().Reason != inbox.ReasonFull {
			return errors.New("declined")
		}
		wasFull.Store(true)
		return nil
	}))
	equal(t, must(processor.Process(ctx, numbered("b", 1), fail)), inbox.Deferred)
	equal(t, wasFull.Load(), true)
	equal(t, health.Status(), inbox.Status{Ready: true})
}

func TestACloseDuringARetryCostsNoAttempt(t *testing.T) {
	processor, retrying := ownProcessor(t), make(chan struct{})
	must(processor.Process(ctx, numbered("a", 1), fail))
	processor.handlers.Store("a1", inbox.HandlerOf[pgx.Tx](func(ctx context.Context, _ inbox.Delivery, _ pgx.Tx) error {
		close(retrying)
		<-ctx.Done()
		return ctx.Err()
	}))
	makeDue(t, t.Name())
	<-retrying
	processor.Close()
	const query = "select concat_ws(' ', state, attempts, running) from postrider.inbox_deferred where consumer = $1"
	equal(t, text(t, query, t.Name()), "retrying 0")
	contains(t, fmt.Sprint(errorOf(processor.Process(ctx, numbered("b", 1), succeed))), "closed")
}

func TestAFirstNumberThatFailsOnceIsNotOvertaken(t *testing.T) {
	once := func(m inbox.Delivery, handler inbox.HandlerOf[pgx.Tx]) (inbox.Verdict, error) {
		return inbox.Inbox{Consumer: "baseline", CheckSequence: true}.ProcessOnce(ctx, m, handler, storing)
	}
	nameless := numbered("b", 1)
	nameless.ID = ""
	for aggregate, first := range map[string]inbox.Delivery{"a": numbered("a", 1), "b": nameless} {
		equal(t, errorOf(once(first, fail)) != nil, true)
		equal(t, errorOf(once(numbered(aggregate, 2), succeed)), inbox.ErrEarly)
		equal(t, must(once(numbered(aggregate, 1), succeed)), inbox.Process)
	}
}

func TestAMessageWithoutAnAggregateIsTriedInPlace(t *testing.T) {
	options, runs := storing, 0
	options.Attempts = 3
	verdict := must(processorIn(t, inbox.SQL(openSQL(t)), options).Process(ctx, inbox.Delivery{Message: message},
		func(context.Context, inbox.Delivery, *sql.Tx) error {
			runs++
			return errors.New("declined")
		}))
	equal(t, verdict, inbox.Deferred)
	equal(t, runs, 3)
}

func TestAMessageWithFewDeliveriesLeftIsStored(t *testing.T) {
	processor := ownProcessor(t)
	for count, expected := range map[int64]inbox.Verdict{9: inbox.Process, 10: inbox.Deferred} {
		m := numbered(fmt.Sprint(count), 1)
		m.Redelivered, m.Headers["x-delivery-count"] = true, count
		equal(t, must(processor.Process(ctx, m, succeed)), expected)
	}
}
