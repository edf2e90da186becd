package inbox

import (
	"context"
	"runtime"
	"sync/atomic"
	"testing"
	"time"
)

func collectUntil(t *testing.T, what string, reached func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !reached(); time.Sleep(10 * time.Millisecond) {
		if runtime.GC(); time.Now().After(end) {
			t.Fatal("timed out waiting for " + what)
		}
	}
}

// countingContext counts the functions that wait for its end.
type countingContext struct {
	context.Context
	waiting atomic.Int32
}

func (*countingContext) Value(any) any { return nil } // This makes the package context use AfterFunc.

func (c *countingContext) AfterFunc(f func()) func() bool {
	c.waiting.Add(1)
	stop := context.AfterFunc(c.Context, f)
	return func() bool {
		c.waiting.Add(-1)
		return stop()
	}
}

func TestOnlyContextsThatAreStillUsedStayAttachedToTheLoop(t *testing.T) {
	running, stop := context.WithCancel(context.Background())
	defer stop()
	loop := &countingContext{Context: running}
	var kept <-chan struct{}
	for range 1000 {
		c := newInterruptible(loop)
		kept = c.Done()
		c.release()
		c.interrupt(context.Canceled)
	}
	collectUntil(t, "the other contexts to be forgotten", func() bool { return loop.waiting.Load() == 1 })
	if isClosed(kept) {
		t.Error("a released context was interrupted")
	}
	stop()
	collectUntil(t, "the end of the loop to be passed on", func() bool { return isClosed(kept) })
}
