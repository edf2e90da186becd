package inbox_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strings"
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
	t.Run("pgx", func(t *testing.T) {
		checkOrder(t, func(in inbox.Inbox, options inbox.Options) *inbox.ProcessorOf[pgx.Tx] {
			return must(in.NewProcessorWith(options))
		})
	})
	t.Run("database/sql", func(t *testing.T) {
		checkOrder(t, func(in inbox.Inbox, options inbox.Options) *inbox.ProcessorOf[*sql.Tx] {
			return must(inbox.NewProcessorIn(in, inbox.SQL(openSQL(t)), options))
		})
	})
}

func checkOrder[T any](t *testing.T, open func(inbox.Inbox, inbox.Options) *inbox.ProcessorOf[T]) {
	var outcomes, seen []string
	record := func(m inbox.Delivery, outcome string, _ time.Duration) { outcomes = append(outcomes, m.ID+" "+outcome) }
	options := inbox.Options{Config: quiet, RetryFor: time.Hour, OnOutcome: record}
	processor := open(inbox.Inbox{Consumer: t.Name(), CheckSequence: true}, options)
	defer processor.Close()
	down := true
	handler := func(_ context.Context, m inbox.Delivery, _ T) error {
		if m.ID != "a1" {
			return nil
		}
		seen = append(seen, fmt.Sprintf("%#v", m))
		clear(m.Headers)
		clear(m.Body)
		if down {
			return fmt.Errorf("charge: %w", &time.ParseError{Message: "!"})
		}
		return nil
	}
	first, unusable := numbered("a", 1), numbered("c", 0)
	first.Redelivered = true
	for _, m := range []inbox.Delivery{first, numbered("a", 2), {}, unusable} {
		equal(t, must(processor.Process(ctx, m, handler)), inbox.Deferred)
	}
	equal(t, must(processor.Process(ctx, numbered("b", 1), handler)), inbox.Process)
	stored := text(t, "select last_error from postrider.inbox_deferred where consumer = $1 and message_id = 'a1'", t.Name())
	equal(t, strings.HasPrefix(stored, "*time.ParseError: charge: "), true)
	down = false
	makeDue(t, t.Name())
	equal(t, must(processor.RunDue(ctx, handler)), 3)
	equal(t, strings.Join(outcomes, ", "),
		"a1 retry, a2 deferred,  stopped, c0 stopped, b1 process, a1 process, a2 process, c0 stopped")
	equal(t, seen[1], seen[0])
}

func TestRunDueMakesRoomForAProcessCallThatWaits(t *testing.T) {
	must(connect(t).Exec(ctx, "insert into postrider.inbox_limit (consumer, messages) values ('small', 1)"))
	var health inbox.Health
	processor := must(inbox.New("small").NewProcessorWith(inbox.Options{Config: quiet, RetryFor: time.Hour, Health: &health}))
	defer processor.Close()
	must(processor.Process(ctx, numbered("a", 1), fail))
	verdict := make(chan inbox.Verdict)
	go func() { verdict <- must(processor.Process(ctx, numbered("b", 1), fail)) }()
	for health.Status().Reason != "full" {
		select {
		case early := <-verdict:
			t.Fatal("stored beyond the limit:", early)
		case <-time.After(10 * time.Millisecond):
		}
	}
	makeDue(t, "small")
	equal(t, must(processor.RunDue(ctx, succeed)) >= 1, true)
	equal(t, <-verdict, inbox.Deferred)
	equal(t, health.Status(), inbox.Status{Ready: true})
}

func TestAShutdownDuringARetryCostsNoAttempt(t *testing.T) {
	processor := must(inbox.New("stopping").NewProcessorWith(inbox.Options{Config: quiet, RetryFor: time.Hour}))
	defer processor.Close()
	must(processor.Process(ctx, numbered("a", 1), fail))
	makeDue(t, "stopping")
	running, stop := context.WithCancel(ctx)
	defer stop()
	_, err := processor.RunDue(running, func(ctx context.Context, _ inbox.Delivery, _ pgx.Tx) error {
		stop()
		return ctx.Err()
	})
	equal(t, err, context.Canceled)
	const query = "select concat_ws(' ', state, attempts, running) from postrider.inbox_deferred where consumer = 'stopping'"
	equal(t, text(t, query), "retrying 0")
}

func TestARejectedFirstNumberIsNotOvertaken(t *testing.T) {
	options := inbox.Options{Config: quiet}
	options.Attempts = 1
	refuse := func(context.Context, inbox.Delivery, pgx.Tx) error { return inbox.ErrPoison }
	processor := must(inbox.Inbox{Consumer: "baseline", CheckSequence: true}.NewProcessorWith(options))
	defer processor.Close()
	nameless := numbered("b", 1)
	nameless.ID = ""
	for aggregate, first := range map[string]inbox.Delivery{"a": numbered("a", 1), "b": nameless} {
		equal(t, errorOf(processor.Process(ctx, first, refuse)) != nil, true)
		equal(t, errors.Is(errorOf(processor.Process(ctx, numbered(aggregate, 2), succeed)), inbox.ErrEarly), true)
		equal(t, must(processor.Process(ctx, numbered(aggregate, 1), succeed)), inbox.Process)
	}
}

func TestAProcessorKeepsAFailedMessageUntilRunDueIsCalled(t *testing.T) {
	processor, runs := must(inbox.New(t.Name()).NewProcessorWith(inbox.Options{Config: quiet})), 0
	defer processor.Close()
	verdict := must(processor.Process(ctx, numbered("a", 1), func(context.Context, inbox.Delivery, pgx.Tx) error {
		if runs++; runs == 3 {
			equal(t, storedErrors(t), "")
			must(processor.RunDue(ctx, nil))
		}
		return errors.New("declined")
	}))
	equal(t, verdict, inbox.Deferred)
	equal(t, runs, 3)
}

func TestAMessageWithoutAnAggregateIsTriedInPlace(t *testing.T) {
	options, runs := retrying, 0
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
