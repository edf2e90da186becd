// Example consumer: counts each message of a queue once, however often it is delivered.
//
//	go build -o worker && DATABASE_URL=postgres://… AMQP_URL=amqp://… ./worker QUEUE
//
// A message that fails is retried for three days.
package main

import (
	"context"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/jackc/pgx/v5"

	"postrider/inbox"
)

func work(ctx context.Context, _ inbox.Delivery, tx pgx.Tx) error {
	_, err := tx.Exec(ctx, "update report set counter = counter + 1 where id = 'daily'")
	return err
}

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: worker QUEUE")
	}
	log.SetOutput(os.Stdout)
	slog.SetLogLoggerLevel(slog.LevelDebug)
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	config := inbox.Config{Queue: os.Args[1], DatabaseURL: os.Getenv("DATABASE_URL"), AMQPURL: os.Getenv("AMQP_URL")}
	// Eight workers allow for one call per second that times out after five seconds.
	options := inbox.Options{Config: config, Workers: 8}
	if err := inbox.New("report-worker").ConsumeWith(ctx, work, options); err != nil {
		log.Fatal(err)
	}
}
