package main

import (
	"cmp"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"postrider/inbox"
)

var reportWorker = inbox.Inbox{Consumer: "report-worker", CheckSequence: true}

// startOptions reads the options from the environment, and starts to print their status. The drivers of the
// adapters share this file.
func startOptions() inbox.Options {
	number := func(name string) int { return must(strconv.Atoi(cmp.Or(os.Getenv(name), "0"))) }
	config := inbox.Config{
		Queue:            os.Getenv("QUEUE"),
		DatabaseURL:      os.Getenv("DATABASE_URL"),
		AMQPURL:          os.Getenv("AMQP_URL"),
		Prefetch:         uint16(number("PREFETCH")),
		StatementTimeout: time.Duration(number("STATEMENT_TIMEOUT_MS")) * time.Millisecond,
	}
	options := inbox.Options{
		Config:         config,
		RetryFor:       time.Duration(number("RETRY_FOR_MS")) * time.Millisecond,
		HandlerTimeout: time.Duration(number("HANDLER_TIMEOUT_MS")) * time.Millisecond,
		Health:         new(inbox.Health),
		Partitions:     number("PARTITIONS"),
		Workers:        number("WORKERS"),
		BatchSize:      number("BATCH_SIZE"),
		BatchWait:      time.Duration(number("BATCH_WAIT_MS")) * time.Millisecond,
		OnOutcome: func(m inbox.Delivery, outcome string, _ time.Duration) {
			if m.Type != "placed" {
				fmt.Println("outcome", m.ID, outcome)
			}
		},
	}
	go printStatus(options.Health)
	return options
}

func printStatus(health *inbox.Health) {
	var last inbox.Status
	for ; ; time.Sleep(50 * time.Millisecond) {
		status := health.Status()
		if status != last && status.Ready {
			fmt.Println("status ready")
		} else if status != last {
			fmt.Printf("status %s: %s\n", status.Reason, strings.Join(strings.Fields(status.Detail), " "))
		}
		last = status
	}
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
