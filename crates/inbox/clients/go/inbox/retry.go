package inbox

import (
	"context"
	"math/rand/v2"
	"time"
)

// backoff returns a delay that grows exponentially with the number of failures.
func backoff(failures int, longest time.Duration) time.Duration {
	delay := min(longest, 100*time.Millisecond<<min(failures-1, 20))
	return delay*4/5 + rand.N(delay*2/5)
}

// sleep waits for the delay, or until ctx ends.
func sleep(ctx context.Context, delay time.Duration) {
	select {
	case <-time.After(delay):
	case <-ctx.Done():
	}
}
