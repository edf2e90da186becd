package inbox

import (
	"cmp"
	"log/slog"
	"math"
	"time"
)

const (
	defaultStatementTimeout = 30 * time.Second
	defaultHandlerTimeout   = time.Minute
	// PostgreSQL's timeouts end at about 24.8 days.
	longestTimeout = 24 * 24 * time.Hour
	// It depends on no other setting, because a change of the prefetch can reorder a quorum queue.
	defaultPrefetch = 64
)

// Config configures a consumer. A zero value selects the default. A processor ignores AMQPURL and Prefetch.
type Config struct {
	DatabaseURL string
	// AMQPURL is one URL, or several separated by commas, which are tried in turn.
	AMQPURL string
	// Queue is the queue to consume. For a processor
	// it is optional: it labels the metrics and spans, and says whose deferred messages it retries.
	Queue string
	// Prefetch is how many unacknowledged messages RabbitMQ may deliver. The default is 64.
	Prefetch uint16
	// Attempts is how often a single worker tries a message without an aggregate before others may overtake it.
	// The default is 8.
	Attempts int
	// StatementTimeout limits each SQL statement. The default is 30 seconds, and a negative value selects
	// the handler's time limit.
	StatementTimeout time.Duration
	// Logger defaults to slog.Default().
	Logger *slog.Logger
}

// Options is a [Config] with further settings. It may gain fields, so name them in a literal. A processor ignores
// the partitions, the workers and the batches.
type Options struct {
	Config

	// RetryFor is how long a deferred message is retried before it stops and waits for an operator. The default is
	// three days.
	RetryFor time.Duration
	// HandlerTimeout limits each call of the handler. A call that exceeds it has failed: its context ends, and its work
	// cannot be committed. The default is one minute, and the maximum is 24 days.
	HandlerTimeout time.Duration
	// Partitions is the number that was given to `postrider queue declare --partitions`. The consumer then subscribes
	// to all partitions of Queue, and RabbitMQ spreads them over the replicas.
	Partitions int
	// Workers is how many aggregates are handled concurrently, each on its own connection. The default is 1.
	Workers int
	// BatchSize is how many messages may share a transaction. The default is 1.
	BatchSize int
	// BatchWait is how long a message waits for its batch to fill. By default, a batch has only the messages that
	// have already arrived.
	BatchWait time.Duration
	// OnOutcome receives the outcome and the duration of each attempt, for metrics. The outcome is a [Verdict],
	// "retry" or "stopped". Several workers can call it at once.
	OnOutcome func(m Delivery, outcome string, duration time.Duration)
	// Health receives the status, for a readiness probe.
	Health *Health
}

func (c Options) ofProcessor() Options {
	c.Workers, c.Partitions = 1, 0
	return c
}

func (c Options) withDefaults() Options {
	c.Workers, c.BatchSize = min(max(c.Workers, 1), math.MaxUint16), min(max(c.BatchSize, 1), math.MaxUint16)
	c.Prefetch = cmp.Or(c.Prefetch, defaultPrefetch)
	c.RetryFor = cmp.Or(c.RetryFor, 3*24*time.Hour)
	c.Health = cmp.Or(c.Health, new(Health))
	c.BatchWait = max(c.BatchWait, 0)
	c.Attempts = cmp.Or(c.Attempts, 8)
	c.HandlerTimeout = cmp.Or(c.HandlerTimeout, defaultHandlerTimeout)
	if c.StatementTimeout = cmp.Or(c.StatementTimeout, defaultStatementTimeout); c.StatementTimeout < 0 {
		c.StatementTimeout = c.HandlerTimeout
	}
	c.Logger = slog.New(protectedLog{cmp.Or(c.Logger, slog.Default()).Handler()})
	return c
}
