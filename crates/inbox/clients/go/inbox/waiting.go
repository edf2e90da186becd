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

// withGrace returns a context that ends the given time after ctx has ended.
func withGrace(ctx context.Context, grace time.Duration) (context.Context, context.CancelFunc) {
	lasting, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		sleep(lasting, grace)
		cancel()
	})
	return lasting, func() {
		stop()
		cancel()
	}
}
