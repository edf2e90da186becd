// Example consumer: counts each message of a queue once, however often it is delivered.
//
//	go build -o worker && DATABASE_URL=postgres://… AMQP_URL=amqp://… ./worker QUEUE
package main

import (
	"cmp"
	"context"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"strconv"
	"syscall"

	"github.com/jackc/pgx/v5"

	"postrider/inbox"
)

func work(ctx context.Context, _ inbox.Message, tx pgx.Tx) error {
	_, err := tx.Exec(ctx, "update report set counter = counter + 1 where id = 'daily'")
	return err
}

func main() {
	attempts, err := strconv.Atoi(cmp.Or(os.Getenv("ATTEMPTS"), "8"))
	if err != nil || len(os.Args) < 2 {
		log.Fatal("usage: [ATTEMPTS=number] worker QUEUE")
	}
	log.SetOutput(os.Stdout)
	slog.SetLogLoggerLevel(slog.LevelDebug)
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	err = inbox.New("report-worker").Consume(ctx, work, inbox.Config{
		Queue:       os.Args[1],
		DatabaseURL: os.Getenv("DATABASE_URL"),
		AMQPURL:     os.Getenv("AMQP_URL"),
		Attempts:    attempts,
	})
	if err != nil {
		log.Fatal(err)
	}
}
