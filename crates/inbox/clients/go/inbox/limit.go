package inbox

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// The loop is not ready with this many more stuck calls than it has workers.
const spareCalls = 8

// timeoutError is the failure of a call that has exceeded this limit.
type timeoutError time.Duration

func (e timeoutError) Error() string {
	return fmt.Sprintf("the handler has not returned within %g s: raise HandlerTimeout if it needs longer", time.Duration(e).Seconds())
}

func (timeoutError) Unwrap() error { return context.DeadlineExceeded }

// runHandler starts a handler, and waits for its result or for the time limit. A goroutine cannot be stopped, so one
// that exceeds the limit loses its connection and is left behind.
//
// The handler has a context of its own, which the library ends only until the handler returns.
func (t *watch) runHandler(start func(context.Context) <-chan error) error {
	limit := t.supervisor.config.HandlerTimeout
	ctx, timer, started := newInterruptible(t.Context), time.NewTimer(limit), time.Now()
	defer ctx.release()
	defer timer.Stop()
	t.begin(phaseHandler)
	result := start(ctx)
	select {
	case err := <-result:
		if time.Since(started) < limit {
			return err
		}
		t.timeOut()
	case <-timer.C:
		t.timeOut()
		ctx.interrupt(context.DeadlineExceeded)
		go t.supervisor.stuckCalls.await(result)
	}
	return timeoutError(limit)
}

// stuckCalls counts the calls that have exceeded the time limit and have not returned.
type stuckCalls struct {
	problems *problems
	most     int
	mutex    sync.Mutex
	count    int
}

func (s *stuckCalls) await(result <-chan error) {
	s.add(1)
	<-result
	s.add(-1)
}

func (s *stuckCalls) add(change int) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.count += change; s.count < s.most {
		s.problems.clear(s)
		return
	}
	s.problems.set(s, ReasonStuck,
		fmt.Sprintf("%d calls of the handler have not returned after their time limit: restart the process", s.count))
}
