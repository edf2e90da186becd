package inbox

import (
	"cmp"
	"log/slog"
	"math"
	"time"
)

const defaultStatementTimeout = 30 * time.Second

// Config configures a consumer. A [Processor] ignores AMQPURL and Prefetch.
type Config struct {
	DatabaseURL string
	// AMQPURL is one URL, or several separated by commas, which are tried in turn.
	AMQPURL string
	// Queue is the queue to consume. Messages that cannot be handled go to Queue + ".parked". For a processor
	// it is optional: it labels the metrics and spans, and says whose deferred messages RunDue retries.
	Queue string
	// Prefetch is how many unacknowledged messages RabbitMQ may deliver. The default is 1, or enough for the
	// workers and batches. With RetryFor it is at least 32.
	Prefetch uint16
	// Attempts is how often the handler may fail. Outages do not count. The default is 8.
	Attempts int
	// EarlyWait is how long a message waits for a missing predecessor. The default is 5 seconds.
	EarlyWait time.Duration
	// StatementTimeout limits each SQL statement. The default is 30 seconds, and a negative value disables it.
	StatementTimeout time.Duration
	// Logger defaults to slog.Default().
	Logger *slog.Logger
}

// Options is a [Config] with further settings. It may gain fields, so name them in a literal. A processor ignores
// the partitions, the workers and the batches.
type Options struct {
	Config

	// RetryFor keeps each aggregate in order while its handler fails. A message that fails is stored in the database,
	// with the later messages of its aggregate, and is retried for this long. It then stops and waits for an
	// operator. Nothing is parked, and Attempts and EarlyWait do not apply. The default of zero turns this off.
	RetryFor time.Duration
	// Partitions is the number that was given to `postrider queue declare --partitions`. The consumer then subscribes
	// to all partitions of Queue, and RabbitMQ spreads them over the replicas. It needs RetryFor.
	Partitions int
	// Workers is how many aggregates are handled concurrently, each on its own connection. The default is 1.
	Workers int
	// BatchSize is how many messages may share a transaction. The default is 1.
	BatchSize int
	// BatchWait is how long a message waits for its batch to fill. The default is 10 milliseconds, and a
	// negative value disables it.
	BatchWait time.Duration
	// OnOutcome receives the outcome and the duration of each attempt, for metrics. The outcome is a [Verdict],
	// "retry", "stopped", or the Reason of a [RejectedError]. Several workers can call it at once.
	OnOutcome func(m Delivery, outcome string, duration time.Duration)
	// Health receives the status, for a readiness probe.
	Health *Health
}

func (c Options) withDefaults() Options {
	c.Workers, c.BatchSize = min(max(c.Workers, 1), math.MaxUint16), min(max(c.BatchSize, 1), math.MaxUint16)
	prefetch := 1
	if c.Workers > 1 || c.BatchSize > 1 {
		prefetch = min(c.Workers*max(8, 2*c.BatchSize), math.MaxUint16)
	}
	if c.RetryFor > 0 {
		prefetch = max(prefetch, 32)
	}
	c.Prefetch = cmp.Or(c.Prefetch, uint16(prefetch))
	c.Health = cmp.Or(c.Health, new(Health))
	c.BatchWait = cmp.Or(c.BatchWait, 10*time.Millisecond)
	c.Attempts = cmp.Or(c.Attempts, 8)
	c.EarlyWait = cmp.Or(c.EarlyWait, 5*time.Second)
	c.StatementTimeout = max(0, cmp.Or(c.StatementTimeout, defaultStatementTimeout))
	c.Logger = slog.New(protectedLog{cmp.Or(c.Logger, slog.Default()).Handler()})
	return c
}
