// Example consumer: counts each message of a queue once, however often it is delivered.
//
//	go build -o worker && DATABASE_URL=postgres://… AMQP_URL=amqp://… ./worker QUEUE
//
// A message that fails is retried for three days. If ATTEMPTS is set, it is parked after that many failures instead.
package main

import (
	"context"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"postrider/inbox"
)

func work(ctx context.Context, _ inbox.Delivery, tx pgx.Tx) error {
	_, err := tx.Exec(ctx, "update report set counter = counter + 1 where id = 'daily'")
	return err
}

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: [ATTEMPTS=number] worker QUEUE")
	}
	log.SetOutput(os.Stdout)
	slog.SetLogLoggerLevel(slog.LevelDebug)
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	config := inbox.Config{Queue: os.Args[1], DatabaseURL: os.Getenv("DATABASE_URL"), AMQPURL: os.Getenv("AMQP_URL")}
	// Eight workers allow for one call per second that times out after five seconds.
	options := inbox.Options{Config: config, RetryFor: 3 * 24 * time.Hour, Workers: 8}
	if text := os.Getenv("ATTEMPTS"); text != "" {
		attempts, err := strconv.Atoi(text)
		if err != nil {
			log.Fatal("ATTEMPTS must be a number")
		}
		config.Attempts = attempts
		options = inbox.Options{Config: config}
	}
	if err := inbox.New("report-worker").ConsumeWith(ctx, work, options); err != nil {
		log.Fatal(err)
	}
}
