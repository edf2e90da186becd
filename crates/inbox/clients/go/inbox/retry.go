package inbox

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"time"
)

// backoff sleeps for an exponentially growing time, or until ctx ends.
func backoff(ctx context.Context, failures int, longest time.Duration) {
	delay := min(longest, 100*time.Millisecond<<min(failures-1, 20))
	select {
	case <-time.After(delay*4/5 + rand.N(delay*2/5)):
	case <-ctx.Done():
	}
}

// outage logs and paces the retries of an operation that is never given up.
type outage struct {
	what     string
	logger   *slog.Logger
	failures int
}

func (o *outage) waitAfter(ctx context.Context, err error) {
	if ctx.Err() == nil {
		o.failures++
		o.logger.Warn(o.what+", retrying", "error", err)
		backoff(ctx, o.failures, 5*time.Second)
	}
}
