package inbox

import (
	"context"
	"sync"
)

// signal ends the context of a transaction.
type signal struct {
	context.Context
	cancel context.CancelCauseFunc
}

// signals keeps the signals of finished transactions until their parent ends, so that a shutdown wakes a task that
// has outlived its handler. Transactions with the same parent reuse them, which bounds their number.
type signals struct {
	mutex sync.Mutex
	spare map[<-chan struct{}][]signal
}

func (s *signals) take(parent context.Context) signal {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if spare := s.spare[parent.Done()]; len(spare) > 0 && parent.Err() == nil {
		s.spare[parent.Done()] = spare[:len(spare)-1]
		return spare[len(spare)-1]
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	return signal{ctx, cancel}
}

func (s *signals) giveBack(parent context.Context, used signal) {
	done := parent.Done()
	if done == nil || used.Err() != nil {
		return
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.spare == nil {
		s.spare = map[<-chan struct{}][]signal{}
	}
	if _, known := s.spare[done]; !known {
		context.AfterFunc(parent, func() {
			s.mutex.Lock()
			defer s.mutex.Unlock()
			for _, spare := range s.spare[done] {
				spare.cancel(context.Cause(parent))
			}
			delete(s.spare, done)
		})
	}
	s.spare[done] = append(s.spare[done], used)
}
