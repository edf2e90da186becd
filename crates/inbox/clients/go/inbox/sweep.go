package inbox

import (
	"context"
	"time"
)

// sweepContext marks the transactions of a sweep, which have a shorter deadline and report no problem.
type sweepContext struct{ context.Context }

// startSweep clears the application's pool of dead idle connections, each of which would otherwise cost a deadline.
// It starts one empty transaction after another, without waiting for them, until one of them ends. Other
// transactions wait for the sweep. The caller holds the mutex.
func (s *supervisor) startSweep() {
	if s.sweeping != nil || s.ownPool { // The library's pool drops its idle connections by itself.
		return
	}
	s.sweeping = make(chan struct{})
	go func() {
		const most = 32
		ended, end := context.WithCancel(context.Background())
		defer end()
		for i := 0; i < most && ended.Err() == nil; i++ {
			go func() {
				defer end()
				_ = s.transact(sweepContext{untraced(context.Background())}, func(*watch) error { return nil })
			}()
			sleep(ended, 100*time.Millisecond)
		}
		s.mutex.Lock()
		defer s.mutex.Unlock()
		close(s.sweeping)
		s.sweeping = nil
	}()
}
