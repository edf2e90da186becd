// The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	amqp "github.com/rabbitmq/amqp091-go"

	"postrider/inbox"
)

func handle(ctx context.Context, m inbox.Message, tx pgx.Tx) error {
	_, err := tx.Exec(ctx, "select handle($1, $2, $3, $4)", m.ID, m.Type, m.Headers["tenant"], m.Body)
	switch m.Type {
	case "poison":
		return fmt.Errorf("%w: unknown product", inbox.ErrPoison)
	case "panic":
		panic("not storable: \x00 \xff")
	case "swallow":
		_, _ = tx.Exec(ctx, "select 1 / 0")
	case "rollback":
		_ = tx.Rollback(ctx)
	}
	return err
}

func withoutInbox(ctx context.Context, config inbox.Config) {
	db := must(pgx.Connect(ctx, config.DatabaseURL+"?default_query_exec_mode=cache_describe"))
	channel := must(must(amqp.Dial(config.AMQPURL)).Channel())
	check(channel.Qos(int(config.Prefetch), 0, false))
	for d := range must(channel.Consume(config.Queue, "", false, false, false, false, nil)) {
		m := inbox.Message{ID: d.MessageId, Type: d.Type, Headers: d.Headers, Body: d.Body}
		check(pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error { return handle(ctx, m, tx) }))
		check(d.Ack(false))
	}
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	config := inbox.Config{
		Queue:       os.Getenv("QUEUE"),
		DatabaseURL: os.Getenv("DATABASE_URL"),
		AMQPURL:     os.Getenv("AMQP_URL"),
		Prefetch:    uint16(must(strconv.Atoi(os.Getenv("PREFETCH")))),
		Attempts:    3,
		EarlyWait:   must(time.ParseDuration(os.Getenv("EARLY_WAIT_MS") + "ms")),
	}
	if os.Getenv("WITHOUT_INBOX") != "" {
		withoutInbox(ctx, config)
	} else {
		check(inbox.Inbox{Consumer: "report-worker", CheckSequence: true}.Consume(ctx, handle, config))
	}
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
