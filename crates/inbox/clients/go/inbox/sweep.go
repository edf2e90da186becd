package inbox

import (
	"context"
	"time"
)

// startSweep clears the application's pool of dead idle connections, each of which would otherwise cost a deadline.
// It starts one empty transaction after another, without waiting for them, until one of them ends. Other
// transactions wait for the sweep. The caller holds the mutex.
func (w *watchdog) startSweep() {
	if w.sweeping != nil || w.ownPool { // The library's pool drops its idle connections by itself.
		return
	}
	w.sweeping = make(chan struct{})
	go func() {
		const most = 32
		ended, end := context.WithCancel(context.Background())
		defer end()
		for i := 0; i < most && ended.Err() == nil; i++ {
			go func() {
				defer end()
				_ = w.transact(probe{untraced(context.Background()), grace, true}, func(*watch) error { return nil })
			}()
			sleep(ended, 100*time.Millisecond)
		}
		w.mutex.Lock()
		defer w.mutex.Unlock()
		close(w.sweeping)
		w.sweeping = nil
	}()
}
