package inbox

import (
	"cmp"
	"log/slog"
	"time"
)

// Config configures a consumer. A [Processor] ignores AMQPURL, Queue and Prefetch.
type Config struct {
	DatabaseURL string
	AMQPURL     string
	// Queue is the queue to consume. Messages that cannot be handled go to Queue + ".parked".
	Queue string
	// Prefetch is how many unacknowledged messages RabbitMQ may deliver. The default is 1.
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

func (c Config) withDefaults() Config {
	c.Prefetch = cmp.Or(c.Prefetch, 1)
	c.Attempts = cmp.Or(c.Attempts, 8)
	c.EarlyWait = cmp.Or(c.EarlyWait, 5*time.Second)
	c.StatementTimeout = max(0, cmp.Or(c.StatementTimeout, 30*time.Second))
	c.Logger = cmp.Or(c.Logger, slog.Default())
	return c
}
