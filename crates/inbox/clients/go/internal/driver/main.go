// The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"postrider/inbox"
)

func handle(ctx context.Context, m inbox.Delivery, tx pgx.Tx) error {
	write := func() error {
		_, err := tx.Exec(ctx, "select handle($1, $2, $3, $4, $5)", m.ID, m.Type, m.Headers["tenant"], m.Body, m.CorrelationID)
		return err
	}
	if m.Type == "late" {
		time.AfterFunc(50*time.Millisecond, func() {
			_ = write()
			fmt.Println("late", m.ID)
		})
		return errors.New("one step failed")
	}
	if m.Type == "restart" {
		_, _ = tx.Exec(ctx, "rollback")
		return write()
	}
	if err := write(); err != nil {
		return err
	}
	switch m.Type {
	case "poison":
		return fmt.Errorf("%w: unknown product", inbox.ErrPoison)
	case "panic":
		panic("not storable: \x00 \xff")
	case "swallow":
		_, _ = tx.Exec(ctx, "select 1 / 0")
	case "rollback":
		_ = tx.Rollback(ctx)
	case "commit":
		_ = tx.Commit(ctx)
		return errors.New("the second half failed")
	case "crash":
		os.Exit(1)
	case "busy":
		time.Sleep(time.Duration(must(strconv.Atoi(string(m.Body)))) * time.Millisecond)
	case "sleep":
		select {
		case <-time.After(time.Duration(must(strconv.Atoi(string(m.Body)))) * time.Millisecond):
		case <-ctx.Done():
			return errors.New("gave up")
		}
	}
	return nil
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	number := func(name string) int { return must(strconv.Atoi(os.Getenv(name))) }
	config := inbox.Config{
		Queue:       os.Getenv("QUEUE"),
		DatabaseURL: os.Getenv("DATABASE_URL"),
		AMQPURL:     os.Getenv("AMQP_URL"),
		Prefetch:    uint16(number("PREFETCH")),
		Attempts:    3,
		EarlyWait:   time.Duration(number("EARLY_WAIT_MS")) * time.Millisecond,
	}
	options := inbox.Options{
		Config:    config,
		Workers:   number("WORKERS"),
		BatchSize: number("BATCH_SIZE"),
		BatchWait: cmp.Or(time.Duration(number("BATCH_WAIT_MS"))*time.Millisecond, -1),
		OnOutcome: func(m inbox.Delivery, outcome string, _ time.Duration) {
			if m.Type != "placed" {
				fmt.Println("outcome", m.ID, outcome)
			}
		},
	}
	check(inbox.Inbox{Consumer: "report-worker", CheckSequence: true}.ConsumeWith(ctx, handle, options))
	fmt.Println("driver stopped")
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
