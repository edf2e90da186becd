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
	"strconv"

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
	log.Fatal(inbox.New("report-worker").Consume(context.Background(), work, inbox.Config{
		Queue:       os.Args[1],
		DatabaseURL: os.Getenv("DATABASE_URL"),
		AMQPURL:     os.Getenv("AMQP_URL"),
		Attempts:    attempts,
	}))
}
