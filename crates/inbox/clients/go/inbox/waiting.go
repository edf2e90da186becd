package inbox

import (
	"context"
	"math/rand/v2"
	"time"
)

// doubling returns a pause that is 100 ms after the first failure.
func doubling(failures int, longest time.Duration) time.Duration {
	return min(longest, 100*time.Millisecond<<min(failures-1, 20))
}

func jittered(pause time.Duration) time.Duration {
	return pause*4/5 + rand.N(pause*2/5+1)
}

func backoff(failures int, longest time.Duration) time.Duration {
	return jittered(doubling(failures, longest))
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

// background runs a task in a goroutine, and returns a channel that is closed when it has ended.
func background(task func()) <-chan struct{} {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		task()
	}()
	return ended
}

func isClosed(signal <-chan struct{}) bool {
	select {
	case <-signal:
		return true
	default:
		return false
	}
}
